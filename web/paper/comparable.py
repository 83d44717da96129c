"""Which regressions of a report may be shown side by side, and which filters choose the levels of a variable.

Formulas and filters are compared as trees, so spaces, brackets and the order of conditions don't matter. If two texts
might mean different things, they count as different.
"""

import re
from collections import Counter
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import product
from typing import Any

from murmur.protocol.formula_syntax import Node, read, split_formula
from murmur.protocol.study_results import Estimate, Fit

from .wording import effects

Conditions = frozenset[Node]  # the parts of a filter between its `&`
Effect = frozenset[Node]  # one variable, or those of an interaction

_OPPOSITES = {"<": ">=", "<=": ">", ">": "<=", ">=": "<", "==": "!=", "!=": "=="}
_MIRRORED = {"<": ">", "<=": ">=", ">": "<", ">=": "<=", "==": "==", "!=": "!="}


@dataclass(frozen=True, kw_only=True, slots=True)
class ReportedFit:
    """A regression in a report.

    Attributes:
        number: The number of its section.
        fit: The regression.
        scale: What its estimates measure: dictionary, sites, family, outcome, event, times, offsets, strata, weights.
        conditions: Its filter.
        columns: The `column` of the estimates of each of its effects.
        splines: The calls of `spline` and `ns` in its formula.
    """

    number: int
    fit: Fit
    scale: Hashable
    conditions: Conditions
    columns: dict[Effect, str]
    splines: frozenset[Node]

    @property
    def compares_within_sites(self) -> bool:
        """Whether each site has its own baseline, as it has with site effects and in every Cox regression."""
        return self.fit.site_effects or bool(self.fit.time)

    @property
    def plain_variables(self) -> list[Node]:
        """The variables whose estimates stand alone: their columns are in no other term, and in no spline."""
        columns = self.fit.dictionary["columns"].keys()
        parts = [*(variable for effect in self.columns for variable in effect), *self.splines]
        uses = Counter(name for part in parts for name in part.names & columns)
        main_effects = [variable for effect in self.columns if len(effect) == 1 for variable in effect]
        return [variable for variable in main_effects if all(uses[name] == 1 for name in variable.names & columns)]

    def column(self, variable: Node) -> str:
        """Return the name of a variable with a main effect, as the regression spells it."""
        return self.columns[frozenset([variable])]

    def estimates(self, variable: Node) -> list[Estimate]:
        """Return the estimates of a variable's main effect."""
        return [estimate for estimate in self.fit.estimates if estimate.column == self.column(variable)]

    def contrasts(self, variable: Node) -> tuple[str | None, list[str]]:
        """Return what a variable's estimates compare: its reference level, and the level of each estimate."""
        column = self.column(variable)
        levels = [estimate.term.removeprefix(column) for estimate in self.estimates(variable)]
        return self.fit.references.get(column), levels


def reported_fits(results: Sequence[object]) -> list[ReportedFit]:
    """Return the regressions among a report's results that have an intercept and all their estimates."""
    fits: list[ReportedFit] = []
    for number, fit in enumerate(results, 1):
        if not isinstance(fit, Fit):
            continue
        has_intercept = fit.time or fit.site_effects or any(not estimate.column for estimate in fit.estimates)
        if has_intercept and not fit.withheld:
            fits.append(_reported_fit(number, fit))
    return fits


def level_filters(fit: Fit, name: str) -> dict[str, list[Conditions]]:
    """Return the usual filters that choose exactly one level of a variable, by the code of each level that has rows."""
    variable = _variable(fit, name)
    definition = fit.dictionary["columns"].get(name) or fit.derived.get(name, {})
    codes: list[str] = definition.get("categories", [])
    comparisons = _comparisons_of_levels(variable, codes)

    subjects = [variable]
    if variable.kind == "call" and variable.value in ("factor", "as.factor", "relevel"):
        subjects.append(variable.parts[0])

    filters: dict[str, list[Conditions]] = {}
    for code in codes:
        if code in fit.unused.get(name, ()):
            continue
        equations = [Node("==", parts=pair) for pair in product(subjects, _literals(definition, code))]
        if len(codes) == 2:
            (other_code,) = set(codes) - {code}
            equations += [Node("!=", parts=pair) for pair in product(subjects, _literals(definition, other_code))]
        filters[code] = [frozenset([equation]) for equation in equations]
        if code in comparisons:
            filters[code].append(comparisons[code])
    return filters


def _reported_fit(number: int, fit: Fit) -> ReportedFit:
    parts = split_formula(fit.formula, fit.dictionary["columns"])
    calls = [call for term in parts.terms for call in _calls(_normalized(term))]
    scale = (
        fit.study,
        frozenset(fit.site_names),
        fit.family,
        _normalized(parts.outcome),
        fit.event,
        _variable(fit, fit.time) if fit.time else None,
        _normalized(parts.entry) if parts.entry else None,
        frozenset(call for call in calls if call.value == "offset"),
        frozenset(_variable(fit, name) for name in fit.strata),
        _variable(fit, fit.weights) if fit.weights else None,
    )
    return ReportedFit(
        number=number,
        fit=fit,
        scale=scale,
        conditions=frozenset(_conditions(_variable(fit, fit.where))) if fit.where else frozenset(),
        columns={frozenset(_variable(fit, name) for name in names): column for column, names in effects(fit).items()},
        splines=frozenset(call for call in calls if call.value in ("spline", "ns")),
    )


def _variable(fit: Fit, text: str) -> Node:
    """Return the normalized tree of a column's name or an expression."""
    return Node("name", text) if text in fit.dictionary["columns"] else _normalized(read(text))


def _normalized(node: Node) -> Node:
    """Return a tree without its source text, in one of the spellings that have the same meaning."""
    parts = tuple(map(_normalized, node.parts))
    if (node.kind, node.value) == ("call", "I"):  # with or without a label
        return replace(next(part for part in parts if part.key != "label"), key=node.key)
    if node.kind == "!" and parts[0].kind in _OPPOSITES:
        return replace(_negated(parts[0]), key=node.key)
    if node.kind in _MIRRORED and not parts[0].names:  # 60 < age
        return Node(_MIRRORED[node.kind], parts=parts[::-1], key=node.key)
    return Node(node.kind, "" if node.kind == "list" else node.value, parts, key=node.key)


def _number(node: Node) -> float:
    return -_number(node.parts[0]) if node.kind == "-" else float(node.value)


def _negated(condition: Node) -> Node:
    if condition.kind in _OPPOSITES:
        return replace(condition, kind=_OPPOSITES[condition.kind])
    return Node("!", parts=(condition,))


def _conditions(condition: Node) -> Iterator[Node]:
    """Yield the parts of a filter between its `&`. Here, `x in [a]` chooses the same rows as `x == a`."""
    match condition:
        case Node("&", parts=(left, right)):
            yield from _conditions(left)
            yield from _conditions(right)
        case Node("in", parts=(variable, Node("list", parts=(value,)))):
            yield Node("==", parts=(variable, value))
        case _:
            yield condition


def _calls(node: Node) -> Iterator[Node]:
    if node.kind == "call":
        yield node
    for part in node.parts:
        yield from _calls(part)


def _literals(definition: dict[str, Any], code: str) -> Iterator[Node]:
    """Yield the ways to write a category in a filter. A value that could mean two categories needs its function."""
    labels: dict[str, str] = definition.get("labels", {})
    label = labels.get(code, code)
    for function, value in (("code", code), ("label", label)):
        meanings = {other for other in definition["categories"] if value in (other, labels.get(other))}
        for literal in (Node("text", value), Node("number", value)):
            yield Node("call", function, (literal,))
            if meanings == {code}:
                yield literal
    if definition["categories"] == ["no", "yes"]:
        yield Node("number", "1" if code == "yes" else "0")
        yield Node("name", "TRUE" if code == "yes" else "FALSE")


def _comparisons_of_levels(variable: Node, codes: Sequence[str]) -> dict[str, Conditions]:
    """Return the filter for each level of a condition or of `cut`, in terms of what it was derived from."""
    if list(codes) == ["no", "yes"]:
        return {"no": frozenset([_negated(variable)]), "yes": frozenset(_conditions(variable))}

    match variable:
        case Node("call", "cut", parts=(Node(key="") as number, Node("list", parts=breaks), *options)):
            # A break outside the number's range is in the name of no level.
            named_breaks = {float(end) for code in codes for end in re.findall(r"-?\d[\d.e+-]*", code)}
            breaks = [point for point in breaks if _number(point) in named_breaks]
            has_other_options = any(option.key != "right" for option in options)
            if has_other_options or len(breaks) + 1 != len(codes):
                return {}
            is_left_closed = any(option.value.upper() in ("FALSE", "F") for option in options)
            below = [Node("<" if is_left_closed else "<=", parts=(number, point)) for point in breaks]
            lower_ends = [None, *map(_negated, below)]
            upper_ends = [*below, None]
            return {
                code: frozenset(filter(None, ends)) for code, *ends in zip(codes, lower_ends, upper_ends, strict=True)
            }
        case _:
            return {}
