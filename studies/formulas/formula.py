"""A model's formula as in R: its outcome, and the variables and interactions that explain it."""

from dataclasses import dataclass, field, replace
from itertools import product

from murmur.protocol.errors import OperatorError
from murmur.protocol.formula_syntax import Node, read, split_formula
from murmur.tables.study import Study

from .arguments import bind_arguments, literal_flag, literal_number
from .categories import factor
from .expressions import variable_of
from .splines import SPLINE_FUNCTIONS, Spline, read_spline
from .variables import Variable, indicator_as_condition, require_number, unit_mismatch

MOST_TERMS = 200  # coefficients of a model
MOST_DEGREE = 5  # of a polynomial
TIME_DECIMALS = 9  # of a computed time: coarser than the errors of arithmetic, and finer than any measured time

Effect = tuple[Variable, ...]  # one variable, an interaction of several, or none for the intercept


@dataclass(frozen=True, slots=True)
class Formula:
    """A formula whose parts are variables of a study.

    Attributes:
        outcome: The left side, or the event of `Surv`.
        effects: The right side without the intercept: main effects first, then interactions by their order.
        has_intercept: Whether the model has an intercept.
        offsets: The variables that enter with a fixed coefficient of 1.
        splines: The spline of each variable that has one, by its name.
        strata: The variables whose levels have their own baseline hazard at each site.
        time: The follow-up time of `Surv`.
        entry: The time of a late entry in `Surv`.
    """

    outcome: Variable
    effects: tuple[Effect, ...]
    has_intercept: bool = True
    offsets: tuple[Variable, ...] = ()
    splines: dict[str, Spline] = field(default_factory=dict[str, Spline])
    strata: tuple[Variable, ...] = ()
    time: Variable | None = None
    entry: Variable | None = None

    @property
    def variables(self) -> tuple[Variable, ...]:
        """The variables of the effects, each once."""
        return tuple(dict.fromkeys(variable for effect in self.effects for variable in effect))

    @property
    def all_variables(self) -> tuple[Variable, ...]:
        """All variables that a complete row has, the outcome last."""
        return tuple(filter(None, (*self.variables, *self.offsets, *self.strata, self.entry, self.time, self.outcome)))

    @property
    def columns(self) -> tuple[str, ...]:
        """The study's columns that the formula needs, each once."""
        return tuple(dict.fromkeys(name for variable in self.all_variables for name in variable.columns))


def parse_formula(text: str, study: Study) -> Formula:
    """Return a formula's outcome, times and effects as variables of a study.

    Raises:
        OperatorError: The formula is invalid, names an unknown column, or uses a column in two roles.
    """
    parts = split_formula(text, study.columns)
    if parts.is_plain_sum:
        _check_distinct([node.value for node in (parts.outcome, *parts.terms)], text)
        outcome = variable_of(parts.outcome, study)
        return Formula(outcome, tuple((variable_of(node, study),) for node in parts.terms))

    (right_side,) = parts.terms
    expansion = _Expansion(study)
    effects = [effect for effect in expansion.effects(right_side) if effect]  # without the intercept
    effects.sort(key=len)
    expansion.check_powers(effects)

    time = require_number(variable_of(parts.time, study)) if parts.time else None
    entry = require_number(variable_of(parts.entry, study)) if parts.entry else None
    if time and entry and parts.entry and not entry.misreading:
        entry = replace(entry, misreading=unit_mismatch(parts.entry, time, entry))
    if time and (time.derived or (entry and entry.derived)):
        # Both are rounded, so that an entry and a time that are equal stay equal.
        time = _rounded_time(time)
        entry = _rounded_time(entry) if entry else None

    outcome = variable_of(parts.outcome, study)
    if time:
        outcome = indicator_as_condition(outcome)
    if time and len(outcome.column.categories) != 2:
        raise OperatorError(f"the event {outcome.name} needs two categories: compare it, as in {outcome.name} == 1")

    formula = Formula(
        outcome=outcome,
        effects=tuple(effects),
        has_intercept=expansion.constant,
        offsets=tuple(expansion.offsets),
        splines=expansion.splines,
        strata=tuple(expansion.strata),
        time=time,
        entry=entry,
    )
    variables = filter(None, (*formula.variables, *formula.strata, time, entry, outcome))
    _check_distinct([variable.name for variable in variables], text)
    return formula


def _rounded_time(time: Variable) -> Variable:
    """Return a time without the errors of arithmetic, which would break ties: 32.3 - 30.3 is not exactly 2.

    R's survival package merges such times too (`timefix`).
    """
    return replace(time, compute=lambda columns: time.values(columns).round(TIME_DECIMALS))


def _check_distinct(names: list[str], formula: str) -> None:
    if len(set(names)) < len(names):
        raise OperatorError(f"{formula!r} names a column twice")


class _Expansion:
    """The expansion of a formula's right side into effects, by the rules of R.

    The notation is from Wilkinson and Rogers 1973, "Symbolic Description of Factorial Models for Analysis of Variance".

    Attributes:
        constant: Whether the model has an intercept. `effects` fills in this and the other attributes as it reads.
        offsets: The arguments of `offset`.
        splines: Each spline, by the name of its variable.
        strata: The arguments of `strata`, as categories.
    """

    def __init__(self, study: Study) -> None:
        self._study = study
        self._without_spline = set[str]()  # the names of variables that have occurred outside `spline`
        self._polynomials = list[set[Variable]]()  # the powers of each
        self.constant = True
        self.offsets = list[Variable]()
        self.splines = dict[str, Spline]()
        self.strata = list[Variable]()

    def effects(self, node: Node, *, is_summand: bool = True) -> list[Effect]:
        """Return the distinct effects that a part of the right side stands for. Record its intercept and offsets.

        Args:
            node: The part to expand.
            is_summand: Whether the part is added to the formula, and is neither inside an interaction nor removed.
                Only a summand can be an offset or a stratum, or add or remove the intercept.

        Raises:
            OperatorError: The part is not a valid term, or has too many effects.
        """
        # The patterns match a node's kind, such as "number" or an operator, and then its value.
        match node:
            case Node("number", "0" | "1") if is_summand:
                self.constant = node.value == "1"
                return []

            case Node("-", parts=(*before_minus, Node("number", "1"))) if is_summand:  # a - 1, or -1 alone
                effects = self.effects(before_minus[0]) if before_minus else []
                self.constant = False
                return effects

            case Node("call", "offset") if is_summand:
                offset = variable_of(bind_arguments(node)["x"], self._study)
                self.offsets.append(require_number(offset))
                return []

            case Node("call", "strata", parts=parts) if is_summand and parts and not any(part.key for part in parts):
                for part in parts:
                    variable = variable_of(part, self._study)
                    self.strata.append(variable if variable.column.categories else factor(part, variable))
                return []

            case Node("call", "poly"):
                return [(power,) for power in self._powers(node)]

            case Node("+", parts=(left, right)):
                left_effects = self.effects(left, is_summand=is_summand)
                right_effects = self.effects(right, is_summand=is_summand)
                return _distinct(left_effects + right_effects)

            case Node("-", parts=(left, right)):
                effects = self.effects(left, is_summand=is_summand)
                present = [set(effect) for effect in effects]  # as sets, because a:b is the same as b:a
                removed = [set(effect) for effect in self.effects(right, is_summand=False)]
                if any(effect not in present for effect in removed):
                    raise OperatorError(f"{right.source} is not a term to remove: for a difference, write I(a - b)")
                return [effect for effect in effects if set(effect) not in removed]

            case Node("*" | ":", parts=(left, right)):  # a * b is a + b + a:b
                left_effects = self.effects(left, is_summand=False)
                right_effects = self.effects(right, is_summand=False)
                interactions = _interactions(left_effects, right_effects)
                if node.kind == ":":
                    return interactions
                return _distinct(left_effects + right_effects + interactions)

            case Node("^", parts=(Node("+") as base, Node("number", "2" | "3" as power))):
                # (a + b + c)^2 is the main effects with all interactions of up to two of them.
                effects = self.effects(base, is_summand=False)
                interactions = _interactions(effects, effects)
                if power == "3":
                    interactions = _interactions(interactions, effects)
                return _distinct(effects + interactions)

            case Node("^" | "/" | "-" | "number"):
                message = f"{node.source} is not a term: put arithmetic inside I(), as in I(age / 10)"
                if node.kind == "/":
                    message += ". For b within a, write a + a:b"
                raise OperatorError(message)

            case Node("|"):
                raise OperatorError(
                    "Murmur has no mixed models: use --site-effects for sites. Errors are clustered by person if "
                    "people have several rows. For 'or', write I(a | b)"
                )

            case _:
                return [(self._variable(node),)]

    def check_powers(self, effects: list[Effect]) -> None:
        """Raise OperatorError if the powers of a polynomial interact. In R they are one term, so they never do."""
        for effect, powers in product(effects, self._polynomials):
            if len(powers.intersection(effect)) > 1:
                raise OperatorError("poly() can't interact with itself: list its interactions with * or :")

    def _powers(self, call: Node) -> list[Variable]:
        """Return the terms of `poly(x, degree, raw = TRUE)`: x, x^2 and so on. Otherwise raise OperatorError."""
        arguments = bind_arguments(call)
        x = arguments["x"]
        degree = literal_number(arguments["degree"])
        if degree not in range(1, MOST_DEGREE + 1):
            raise OperatorError(f"{call.source}: use a degree from 1 to {MOST_DEGREE}, or spline()")
        if not literal_flag(arguments.get("raw"), default=False) or not arguments["raw"].key:
            raise OperatorError(
                f"{call.source}: R's orthogonal polynomials depend on the pooled values, which no site has. Write "
                f"poly({x.source}, {degree:g}, raw = TRUE), which fits the same curve"
            )

        base = x.source if x.kind in ("name", "call") else f"({x.source})"
        higher = [read(f"{base}^{exponent}") for exponent in range(2, int(degree) + 1)]
        powers = [require_number(self._variable(node)) for node in (x, *higher)]
        self._polynomials.append(set(powers))
        return powers

    def _variable(self, node: Node) -> Variable:
        """Return the variable of a single term. For `spline(x, knots)`, return x and record its knots.

        Raises:
            OperatorError: The term is invalid, or its variable occurs with different knots, or with and without them.
        """
        if node.kind == "call" and node.value in SPLINE_FUNCTIONS:
            number, spline = read_spline(node)
            variable = require_number(variable_of(number, self._study))
            if variable.column.categories:
                raise OperatorError(f"{node.source} needs a number")
            first_spline = self.splines.setdefault(variable.name, spline)
            has_conflict = spline != first_spline or variable.name in self._without_spline
        else:
            variable = variable_of(node, self._study)
            self._without_spline.add(variable.name)
            has_conflict = variable.name in self.splines

        if has_conflict:
            raise OperatorError(f"a spline includes the line: write {variable.name} as the same spline everywhere")
        return variable


def _interactions(left_effects: list[Effect], right_effects: list[Effect]) -> list[Effect]:
    """Return the interaction of each left effect with each right one. A variable counts once, so a:a is a."""
    pairs = product(left_effects, right_effects)
    return _distinct([tuple(dict.fromkeys(left + right)) for left, right in pairs])


def _distinct(effects: list[Effect]) -> list[Effect]:
    """Return the first effect of each set of variables, or raise OperatorError if there are too many."""
    by_variables = dict[frozenset[Variable], Effect]()
    for effect in effects:
        by_variables.setdefault(frozenset(effect), effect)
    if len(by_variables) > MOST_TERMS:
        raise OperatorError(f"a formula can have {MOST_TERMS} terms: leave out some")
    return [*by_variables.values()]
