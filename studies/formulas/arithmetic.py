"""Numbers that are computed from other numbers, and their ranges."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

import numpy as np

from murmur.protocol.errors import OperatorError
from murmur.protocol.formula_syntax import Node
from murmur.tables.columns import Column

from . import wording
from .arguments import is_flag, literal_flag, literal_number
from .variables import CONDITION, Array, Variable, constant, derive, require_condition, require_number, unit_mismatch

MOST_DAYS = 50_000.0  # between two dates of a life
DAYS_IN = {"years": (365, 365.25), "months": (30.4, 30.5), "weeks": (7, 7)}  # the usual divisors, from and to
_GRID_POINTS = 33  # values of each operand at which a function is tried, to find the range of its result

# By operator or function, and number of operands.
_ARITHMETIC: dict[tuple[str, int], Callable[..., Array]] = {
    ("+", 2): np.add,
    ("-", 2): np.subtract,
    ("*", 2): np.multiply,
    ("/", 2): np.divide,
    ("^", 2): np.power,
    ("-", 1): np.negative,
    ("log", 1): np.log,
    ("log2", 1): np.log2,
    ("log10", 1): np.log10,
    ("log1p", 1): np.log1p,
    ("exp", 1): np.exp,
    ("sqrt", 1): np.sqrt,
    ("abs", 1): np.abs,
    ("floor", 1): np.floor,
    ("pmin", 2): np.minimum,
    ("pmax", 2): np.maximum,
}


def calculate(node: Node, operation: str, operands: Sequence[Variable]) -> Variable:
    """Return the number that `ifelse`, `log` with a base, or an entry of `_ARITHMETIC` computes from the operands.

    Sites scale a number by its range, which must not depend on their data. So the range is found by trying the
    function on a grid over the operands' ranges. If a trial is not finite, as for log(0), the result may leave
    its range.
    """
    if operation == "ifelse":
        require_condition(operands[0])
        function = _if_else
    elif operation == "log" and len(operands) == 2:
        function = _log_with_base
    else:
        function = _ARITHMETIC[operation, len(operands)]

    grids = [_grid(require_number(operand)) for operand in operands]
    with np.errstate(all="ignore"):
        trials = function(*np.meshgrid(*grids))
    finite = trials[np.isfinite(trials)]
    value_range = None
    if len(finite) and finite.min() < finite.max():
        value_range = (float(finite.min()), float(finite.max()))

    words = wording.calculation(operation, [operand.value_words for operand in operands])
    branches = [None if branch.columns else float(branch.values({})) for branch in operands[1:]]
    is_indicator = operation == "ifelse" and branches in ([1, 0], [0, 1])
    if is_indicator:
        test = operands[0].value_words
        words = test if branches[0] else wording.negation(test)

    column = Column(
        type="whole" if operation == "floor" else "number", unit=_unit(operation, operands), range=value_range
    )
    derived = derive(node, column, function, operands, words, keep_missing=operation != "ifelse")
    values = operands[1:] if operation == "ifelse" else operands
    if operation in ("+", "-", "pmin", "pmax", "ifelse") and not derived.misreading:
        derived = replace(derived, misreading=unit_mismatch(node, values[0], values[-1]))
    stays_in_range = derived.stays_in_range and len(finite) == trials.size
    inner = _inner_variables(node, operation, operands)
    return replace(derived, stays_in_range=stays_in_range, inner=inner, is_indicator=is_indicator)


def days_between(node: Node, start: Variable, end: Variable) -> Variable:
    """Return the days from one date to another."""
    duration = Column(type="whole", unit="days", range=(-MOST_DAYS, MOST_DAYS))
    words = wording.Words(f"time from {start.words.text} to {end.words.text}", wording.Binding.SUM)
    return derive(node, duration, np.subtract, [end, start], words)


def scale(node: Node, variable: Variable, arguments: Mapping[str, Node]) -> Variable:
    """Return R's `scale(x, center, scale)`, if each of the two is a number or FALSE. Otherwise raise OperatorError."""
    scaled = require_number(variable)
    for parameter, operation in (("center", "-"), ("scale", "/")):
        argument = arguments.get(parameter)
        if argument and not is_flag(argument):
            number = constant(argument.source, literal_number(argument), Column())
            scaled = calculate(node, operation, [scaled, number])
        elif literal_flag(argument, default=True):
            raise OperatorError(
                f"{node.source}: R uses the pooled mean and SD, which no site has. Take them from `murmur study "
                f"stats`, and write scale({arguments['x'].source}, center = MEAN, scale = SD)"
            )
    return scaled


def _unit(operation: str, operands: Sequence[Variable]) -> str:
    """Return the unit of a limited value, a difference, or days as years, months or weeks. Other results have none."""
    if operation == "/" and operands[0].column.unit == "days" and not operands[1].columns:
        divisor = float(operands[1].values({}))
        return next((unit for unit, (least, most) in DAYS_IN.items() if least <= divisor <= most), "")

    units = {operand.column.unit for operand in operands if operand.columns}
    return units.pop() if operation in ("pmin", "pmax", "-") and len(units) == 1 else ""


def _inner_variables(node: Node, operation: str, operands: Sequence[Variable]) -> tuple[Variable, ...]:
    """Return the intermediate variables of a computation, without constants, for disclosure control to check."""
    inner: list[Variable] = []
    for operand in operands:
        if operand.columns:
            inner += [operand, *operand.inner]

    if operation in ("pmin", "pmax", "abs"):
        # Together with the number itself, these functions single out the rows beyond their bend. So the condition
        # that divides the rows at the bend counts as a step too.
        left = operands[0]
        right = constant("0", value=0.0, column=Column()) if operation == "abs" else operands[1]
        comparison = replace(node, source=f"{left.name} < {right.name}")
        words = wording.comparison("<", left.words, right.words)
        inner.append(derive(comparison, CONDITION, np.less, [left, right], words))
    return tuple(inner)


def _if_else(test: Array, yes: Array, no: Array) -> Array:
    """Choose `yes` or `no` for each row. The result is missing where the test is."""
    return np.where(test == 1, yes, np.where(test == 0, no, np.nan))


def _log_with_base(values: Array, base: Array) -> Array:
    """Return the logarithm to a base. As in R, it is exact for powers of the bases 2 and 10."""
    return np.where(base == 10, np.log10(values), np.log2(values) / np.log2(base))


def _grid(variable: Variable) -> Array:
    """Return evenly spaced values across a variable's range, and the value in it that is nearest to 0.

    A constant has only its value, and a variable without a range has none.
    """
    if not variable.columns:
        return variable.values({}).reshape(1)

    value_range = (0.0, 1.0) if variable.column.categories else variable.column.range
    if not value_range:
        return np.zeros(0)
    low, high = value_range
    return np.append(np.linspace(low, high, _GRID_POINTS), np.clip(0.0, low, high))
