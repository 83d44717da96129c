"""Variables that sites derive from a study's columns. Their categories and ranges follow from the dictionary alone."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import date
from functools import reduce
from itertools import pairwise
from typing import Any

import numpy as np

from murmur.protocol.errors import OperatorError
from murmur.protocol.formula_syntax import COMPARISONS, Node, read
from murmur.tables.columns import YES_NO, Column
from murmur.tables.study import Study

# N = rows

Array = np.ndarray[Any, Any]
Columns = Mapping[str, Array]

CONDITION = Column(type="yes/no")
MOST_CATEGORIES = 64  # of `cut` and `factor`
MOST_DAYS = 50_000.0  # between two dates of a life
_ARITHMETIC: dict[tuple[str, int], Callable[..., Array]] = {
    ("+", 2): np.add, ("-", 2): np.subtract, ("*", 2): np.multiply, ("/", 2): np.divide, ("^", 2): np.power,
    ("-", 1): np.negative, ("log", 1): np.log, ("log2", 1): np.log2, ("log10", 1): np.log10, ("log1p", 1): np.log1p,
    ("exp", 1): np.exp, ("sqrt", 1): np.sqrt, ("abs", 1): np.abs, ("pmin", 2): np.minimum, ("pmax", 2): np.maximum,
}  # fmt: skip
_COMPARE = dict(
    zip(COMPARISONS, (np.equal, np.not_equal, np.less, np.less_equal, np.greater, np.greater_equal), strict=True)
)
_FUNCTIONS = {  # with their arguments; ? marks an optional one
    **{name: " ".join("xy"[:count]) for name, count in _ARITHMETIC if name.isalnum()},
    "I": "x", "cut": "x breaks right?", "factor": "x", "relevel": "x ref", "days": "start end", "ifelse": "test yes no",
    "is.na": "x", "spline": "x knots", "offset": "x",
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Variable:
    """A column of the study, or values that are computed from some.

    column: its type, categories and range. columns: the study's that it needs. bounded: whether all values are in the
    range; that of log(x) is only typical if x can be 0. inner: the steps of computing a number.
    reference: the category to compare with; by default the first.
    """

    name: str
    column: Column = field(compare=False)
    columns: tuple[str, ...]
    compute: Callable[[Columns], Any] = field(compare=False, repr=False)
    bounded: bool = True
    inner: tuple[Variable, ...] = field(default=(), compare=False, repr=False)
    reference: str = ""

    @property
    def derived(self) -> bool:
        return self.columns != (self.name,)

    def values(self, columns: Columns) -> Array:
        """(N,), as `encoded` gives them. What is not defined, such as log(0), is missing."""
        with np.errstate(all="ignore"):
            values = np.asarray(self.compute(columns), np.float64)
        return np.where(np.isfinite(values), values, np.nan)


def variable(text: str, study: Study) -> Variable:
    """The variable for a column's name or an expression. Raises OperatorError."""
    return variable_of(Node("name", text) if text in study.columns else read(text), study)


def variable_of(node: Node, study: Study) -> Variable:
    """The same for a tree."""
    if not (compiled := _compile(node, study)).columns:
        raise OperatorError(f"{node.source} names no column of {study.name}")
    return compiled


def derived_columns(variables: Iterable[Variable]) -> dict[str, dict[str, Any]]:
    """For `Result.derived`."""
    return {one.name: one.column.model_dump(mode="json", exclude_defaults=True) for one in variables if one.derived}


def condition(one: Variable) -> Variable:
    """The variable, if it is 1 for yes and 0 for no. Raises OperatorError."""
    if one.column.categories != CONDITION.categories:
        example = f'== "{one.column.categories[0]}"' if one.column.categories else "> 0"
        raise OperatorError(f"{one.name} is not a condition: compare it, as in {one.name} {example}")
    return one


def number(one: Variable) -> Variable:
    """The variable, if it is a number or a condition, which counts as 0 or 1. Raises OperatorError."""
    if one.column.type not in ("number", "whole") and one.column.categories != CONDITION.categories:
        remedy = "use days(start, end)" if one.column.type == "date" else "compare it with =="
        raise OperatorError(f"{one.name} is a {one.column.type}, not a number: {remedy}")
    return one


def arguments(call: Node) -> dict[str, Node]:
    """A call's arguments by name, in the function's order. Raises OperatorError."""
    if call.value in ("mi", "mice", "impute"):
        raise OperatorError("Murmur has no multiple imputation: regressions use complete rows, and count the others")
    if call.value not in _FUNCTIONS:
        raise OperatorError(f"there is no function {call.value}: use {', '.join(_FUNCTIONS)}")
    signature = _FUNCTIONS[call.value].split()
    names = [name.rstrip("?") for name in signature]
    given = {part.key: part for part in call.parts if part.key}
    free = [name for name in names if name not in given]
    given |= dict(zip(free, (part for part in call.parts if not part.key), strict=False))
    if len(given) < len(call.parts) or not {*names} >= given.keys() >= {*names} & {*signature}:
        raise OperatorError(f"{call.source}: write it as {call.value}({', '.join(names)})")
    return {name: given[name] for name in names if name in given}


def rising(node: Node, fewest: int) -> list[float]:
    """The numbers of a list. Raises OperatorError."""
    numbers = [_literal(part) for part in (node.parts if node.kind == "list" else [node])]
    if not fewest <= len(numbers) < MOST_CATEGORIES or any(a >= b for a, b in pairwise(numbers)):
        raise OperatorError(f"{node.source}: list {fewest} to {MOST_CATEGORIES - 1} rising numbers, as in [60, 70, 80]")
    return numbers


def _compile(node: Node, study: Study) -> Variable:
    named = arguments(node) if node.kind == "call" else {}
    sign = node.value if named else node.kind
    parts = [*named.values()] or node.parts
    if sign == "name":
        return _column(node.value, study)
    if sign == "number":
        return _constant(node.value, float(node.value), Column())
    if sign in ("text", "list", "~", ":", "spline", "offset"):
        raise OperatorError(f"{node.source} can't be used here: a column, a number or a condition is needed")
    if sign in COMPARISONS and parts[0].kind in ("text", "number"):
        sign = sign.translate(str.maketrans("<>", "><"))
        parts = parts[::-1]
    first = _compile(parts[0], study)
    match sign:
        case "I":
            return first
        case "relevel":
            return replace(first, reference=first.column.categories[_level(first, parts[1])])
        case "factor":
            return first if first.column.categories else _factor(node, first)
        case "cut":
            return _cut(node, number(first), named)
        case "is.na":
            return _derived(node, CONDITION, np.isnan, [first], keep_missing=False)
        case "in":  # as in R, a missing value is in no list
            listed = parts[1].parts if parts[1].kind == "list" else parts[1:]
            codes = [_level(first, one) if first.column.categories else _literal(one) for one in listed]
            return _derived(node, CONDITION, lambda x: np.isin(x, codes), [first], keep_missing=False)
        case _ if sign in COMPARISONS:
            return _derived(node, CONDITION, _COMPARE[sign], _compared(node, first, parts[1], study))
        case _:
            return _combined(node, sign, [first, *(_compile(part, study) for part in parts[1:])])


def _combined(node: Node, sign: str, operands: Sequence[Variable]) -> Variable:
    if sign == "!":
        return _derived(node, CONDITION, np.logical_not, [condition(operands[0])])
    if sign in ("&", "|"):  # one side can decide, even if the other is missing
        decisive = float(sign == "|")

        def decide(x: Array, y: Array) -> Array:
            return np.where((x == decisive) | (y == decisive), decisive, (x + y) / 2)

        return _derived(node, CONDITION, decide, [*map(condition, operands)], keep_missing=False)
    if sign in ("days", "-") and [one.column.type for one in operands] == ["date", "date"]:
        span = Column(type="whole", unit="days", range=(-MOST_DAYS, MOST_DAYS))
        return _derived(node, span, np.subtract, operands[:: -1 if sign == "days" else 1])
    if sign == "days":
        raise OperatorError(f"{node.source}: both columns must be dates")
    if sign == "ifelse":
        condition(operands[0])
    function = _choose if sign == "ifelse" else _ARITHMETIC[sign, len(operands)]
    grids = [_grid(number(one)) for one in operands]
    with np.errstate(all="ignore"):
        samples = function(*np.meshgrid(*grids))
    finite = samples[np.isfinite(samples)]
    span = (float(finite.min()), float(finite.max())) if len(finite) and finite.min() < finite.max() else None
    derived = _derived(node, Column(range=span), function, operands, keep_missing=sign != "ifelse")
    inner = [step for one in operands if one.columns for step in (one, *one.inner)]
    if sign in ("pmin", "pmax", "abs"):  # beside the plain number, these single out the rows beyond their bend
        sides = [*operands, _constant("0", 0.0, Column())][:2]
        inner.append(_derived(replace(node, source=" < ".join(one.name for one in sides)), CONDITION, np.less, sides))
    return replace(derived, bounded=derived.bounded and len(finite) == samples.size, inner=tuple(inner))


def _choose(test: Array, yes: Array, no: Array) -> Array:
    return np.where(test == 1, yes, np.where(test == 0, no, np.nan))


def _grid(one: Variable) -> Array:
    """Values across a variable's range; none if it has no range."""
    if not one.columns:
        return one.values({}).reshape(1)
    if not (span := (0.0, 1.0) if one.column.categories else one.column.range):
        return np.zeros(0)
    return np.append(np.linspace(*span, 33), np.clip(0.0, *span))


def _derived(
    node: Node, column: Column, function: Callable[..., Any], operands: Sequence[Variable], *, keep_missing: bool = True
) -> Variable:
    def compute(columns: Columns) -> Array:
        values = [one.values(columns) for one in operands]
        return np.where(keep_missing & reduce(np.logical_or, map(np.isnan, values)), np.nan, function(*values))

    needed = tuple(dict.fromkeys(name for one in operands for name in one.columns))
    bounded = bool(column.categories) or all(one.bounded for one in operands)
    return Variable(node.source, column, needed, compute, bounded)


def _column(name: str, study: Study) -> Variable:
    if name not in study.columns:
        raise OperatorError(f"{name!r}: there is no such column; {study.name} has {', '.join(study.columns)}")
    if name == study.person:
        raise OperatorError(f"{name} identifies people, so no formula may use it")
    if study.columns[name].type == "text":
        raise OperatorError(f"{name} is a text: a formula can only have numbers, categories and dates")
    return Variable(name, study.columns[name], (name,), lambda columns: columns[name])


def _constant(name: str, value: float, column: Column) -> Variable:
    return Variable(name, column, (), lambda _: value)


def _literal(node: Node) -> float:
    if node.kind == "-" and len(node.parts) == 1:
        return -_literal(node.parts[0])
    if node.kind != "number":
        raise OperatorError(f"{node.source} is not a number")
    return float(node.value)


def _level(one: Variable, node: Node) -> int:
    """The number of the category that a code or a label names."""
    if not (categories := one.column.categories):
        raise OperatorError(f"{one.name} has no categories: use cut() or factor()")
    codes = {**YES_NO, "TRUE": "yes", "FALSE": "no"} if categories == CONDITION.categories else {}
    labels = [*one.column.labels.values()]
    codes |= {label: code for code, label in one.column.labels.items() if labels.count(label) == 1}
    text = node.source if node.parts else node.value
    if (code := text if text in categories else codes.get(text) or codes.get(text.lower())) not in categories:
        raise OperatorError(f"{one.name} has no category {text!r}; it has {', '.join(categories)}")
    return categories.index(code)


def _compared(node: Node, first: Variable, other: Node, study: Study) -> list[Variable]:
    if first.column.categories:
        if node.kind not in ("==", "!="):
            raise OperatorError(f"{node.source}: compare categories with ==, != or in, and join conditions with &")
        if other.kind != "name" or other.value not in study.columns or other.value in first.column.categories:
            return [first, _constant(other.source, _level(first, other), first.column)]
    if first.column.type == "date" and other.kind == "text":
        try:
            return [first, _constant(other.source, date.fromisoformat(other.value).toordinal(), first.column)]
        except ValueError:
            raise OperatorError(f'{other.source} is not a date: write it as "2024-12-31"') from None
    second = _compile(other, study)
    if len({(one.column.type == "date", one.column.categories) for one in (first, second)}) > 1:
        raise OperatorError(f"{node.source} compares values of different kinds; put categories and dates in quotes")
    return [first, second]


def _factor(node: Node, whole: Variable) -> Variable:
    low, high = whole.column.range or (0, MOST_CATEGORIES)
    codes = range(math.ceil(low), math.floor(high) + 1)
    if whole.column.type != "whole" or not 2 <= len(codes) <= MOST_CATEGORIES:
        raise OperatorError(f"{node.source} needs whole numbers with a range of 2 to {MOST_CATEGORIES}: use cut()")
    return _derived(node, Column(categories=tuple(map(str, codes))), lambda x: x - codes[0], [whole])


def _cut(node: Node, cut: Variable, named: Mapping[str, Node]) -> Variable:
    """Intervals include their upper end, as in R. Unlike there, values beyond the breaks have categories too."""
    closed = named["right"].source.upper() if "right" in named else "TRUE"
    if closed not in ("TRUE", "FALSE"):
        raise OperatorError(f"{node.source}: right is TRUE or FALSE")
    right = closed == "TRUE"
    (low, high) = (cut.bounded and cut.column.range) or (-math.inf, math.inf)
    breaks = [
        b for b in rising(named["breaks"], 1) if math.isfinite(b) and (low <= b < high if right else low < b <= high)
    ]
    if not breaks:
        raise OperatorError(f"{node.source} has no break inside the range of {cut.name}")
    below, between, above = ("≤ {}", "({}, {}]", "> {}") if right else ("< {}", "[{}, {})", "≥ {}")
    ends = [repr(one).removesuffix(".0") for one in breaks]
    names = (below.format(ends[0]), *(between.format(*pair) for pair in pairwise(ends)), above.format(ends[-1]))
    side = "left" if right else "right"
    return _derived(node, Column(categories=names), lambda x: np.searchsorted(breaks, x, side), [cut])
