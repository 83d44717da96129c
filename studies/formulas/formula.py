"""A model's formula as in R: its outcome, and the variables and interactions that explain it."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from itertools import product

from murmur.protocol.errors import OperatorError
from murmur.protocol.formula_syntax import Node, roles
from murmur.tables.study import Study

from .expressions import Variable, arguments, number, rising, variable_of

MOST_TERMS = 200  # coefficients of a model

Effect = tuple[Variable, ...]  # a variable, an interaction of several, or none for the constant


@dataclass(frozen=True, slots=True)
class Formula:
    """outcome: also the event of `Surv`, which gives `time` and, for late entry, `entry`.

    effects: without the constant; interactions last. knots: of each variable that is a spline.
    """

    outcome: Variable
    effects: tuple[Effect, ...]
    constant: bool = True
    offsets: tuple[Variable, ...] = ()
    knots: dict[str, list[float]] = field(default_factory=dict[str, list[float]])
    time: Variable | None = None
    entry: Variable | None = None

    @property
    def variables(self) -> tuple[Variable, ...]:
        """Those of the effects."""
        return tuple(dict.fromkeys(one for effect in self.effects for one in effect))

    @property
    def everything(self) -> tuple[Variable, ...]:
        """All variables that a complete row has, the outcome last."""
        return tuple(filter(None, (*self.variables, *self.offsets, self.entry, self.time, self.outcome)))

    @property
    def columns(self) -> tuple[str, ...]:
        """The study's columns that it needs."""
        return tuple(dict.fromkeys(name for one in self.everything for name in one.columns))


def parse_formula(text: str, study: Study) -> Formula:
    """Return a formula's outcome, times and effects as variables of a study.

    Raises:
        OperatorError: The formula is invalid, names an unknown column, or uses a column in two roles.
    """
    parts = roles(text, study.columns)
    if parts.is_plain_sum:
        _check_distinct([node.value for node in (parts.outcome, *parts.terms)], text)
        outcome = variable_of(parts.outcome, study)
        return Formula(outcome, tuple((variable_of(node, study),) for node in parts.terms))

    (right_side,) = parts.terms
    expansion = _Expansion(study)
    effects = [effect for effect in expansion.effects(right_side) if effect]  # without the intercept
    effects.sort(key=len)

    time = number(variable_of(parts.time, study)) if parts.time else None
    entry = number(variable_of(parts.entry, study)) if parts.entry else None
    outcome = variable_of(parts.outcome, study)
    if time and len(outcome.column.categories) != 2:
        raise OperatorError(f"the event {outcome.name} needs two categories: compare it, as in {outcome.name} == 1")

    formula = Formula(
        outcome=outcome,
        effects=tuple(effects),
        constant=expansion.constant,
        offsets=tuple(expansion.offsets),
        knots=expansion.knots,
        time=time,
        entry=entry,
    )
    variables = filter(None, (*formula.variables, time, entry, outcome))
    _check_distinct([variable.name for variable in variables], text)
    return formula


def _check_distinct(names: list[str], formula: str) -> None:
    if len(set(names)) < len(names):
        raise OperatorError(f"{formula!r} names a column twice")


class _Expansion:
    """Turns the right side into effects, and collects what else it says."""

    def __init__(self, study: Study) -> None:
        self._study = study
        self._linear = set[str]()
        self.constant = True
        self.offsets = list[Variable]()
        self.knots = dict[str, list[float]]()

    def effects(self, node: Node, *, added: bool = True) -> list[Effect]:
        """added: the node is a summand of the formula, not a part of an interaction or of what is removed."""
        match node:
            case Node("number", "0" | "1") if added:
                self.constant = node.value == "1"
                return []
            case Node("-", parts=(*kept, Node("number", "1"))) if added:
                effects = self.effects(kept[0]) if kept else []
                self.constant = False
                return effects
            case Node("call", "offset") if added:
                self.offsets.append(number(variable_of(arguments(node)["x"], self._study)))
                return []
            case Node("+", parts=(left, right)):
                return _distinct(self.effects(left, added=added) + self.effects(right, added=added))
            case Node("-", parts=(left, right)):
                effects = self.effects(left, added=added)
                removed = [{*one} for one in self.effects(right, added=False)]
                if any(one not in map(set, effects) for one in removed):
                    raise OperatorError(f"{right.source} is not a term to remove: for a difference, write I(a - b)")
                return [effect for effect in effects if {*effect} not in removed]
            case Node("*" | ":", parts=(left, right)):
                some = self.effects(left, added=False)
                others = self.effects(right, added=False)
                return _distinct((some + others) * (node.kind == "*") + _crossed(some, others))
            case Node("^", parts=(Node("+") as base, Node("number", "2" | "3" as power))):
                effects = self.effects(base, added=False)
                pairs = _crossed(effects, effects)
                return _distinct(effects + (pairs if power == "2" else _crossed(pairs, effects)))
            case Node("^" | "/" | "-" | "number"):
                nested = ". For b within a, write a + a:b" * (node.kind == "/")
                raise OperatorError(
                    f"{node.source} is not a term: put arithmetic inside I(), as in I(age / 10){nested}"
                )
            case Node("|"):
                raise OperatorError(
                    "Murmur has no mixed models: use --site-effects for sites. Errors are clustered by person if "
                    "people have several rows. For 'or', write I(a | b)"
                )
            case _:
                return [(self._variable(node),)]

    def _variable(self, node: Node) -> Variable:
        if (node.kind, node.value) == ("call", "spline"):
            named = arguments(node)
            one = number(variable_of(named["x"], self._study))
            knots = rising(named["knots"], 3)
            if one.column.categories or not all(map(math.isfinite, knots)):
                raise OperatorError(f"{node.source} needs a number and finite knots")
            conflict = self.knots.setdefault(one.name, knots) != knots or one.name in self._linear
        else:
            self._linear.add((one := variable_of(node, self._study)).name)
            conflict = one.name in self.knots
        if conflict:
            raise OperatorError(f"a spline includes the line: write {one.name} as the same spline everywhere")
        return one


def _crossed(some: list[Effect], others: list[Effect]) -> list[Effect]:
    return _distinct([tuple(dict.fromkeys(one + other)) for one, other in product(some, others)])


def _distinct(effects: list[Effect]) -> list[Effect]:
    first = dict[frozenset[Variable], Effect]()
    for effect in effects:
        first.setdefault(frozenset(effect), effect)
    if len(first) > MOST_TERMS:
        raise OperatorError(f"a formula can have {MOST_TERMS} terms: leave out some")
    return [*first.values()]
