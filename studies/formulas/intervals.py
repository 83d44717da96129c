"""`cut`: a number as the intervals between breaks."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from murmur.protocol.errors import OperatorError
from murmur.protocol.formula_syntax import Node
from murmur.tables.columns import Column

from .arguments import literal_flag, rising_numbers
from .variables import Array, Variable, derive
from .wording import with_unit


class _Break(NamedTuple):
    point: float
    ends_interval: bool  # whether a value on the break is in the lower interval

    @property
    def text(self) -> str:
        return repr(self.point).removesuffix(".0")

    def is_passed(self, values: Array) -> Array:
        """Return which values are in an interval above the break."""
        return values > self.point if self.ends_interval else values >= self.point


def cut(node: Node, variable: Variable, arguments: Mapping[str, Node]) -> Variable:
    """Return a number as categories: the intervals between the breaks of `cut(x, breaks, right, include.lowest)`.

    Unlike in R, the values below the first break and above the last have categories too. Breaks that don't divide the
    number's range are ignored.

    Raises:
        OperatorError: An argument is invalid, or no break is inside the range.
    """
    if variable.stays_in_range and variable.column.range:
        low, high = variable.column.range
    else:
        low, high = -math.inf, math.inf

    breaks: list[_Break] = []
    for limit in _read_breaks(arguments):
        lowest_passes, highest_passes = limit.is_passed(np.array([low, high]))
        if math.isfinite(limit.point) and highest_passes and not lowest_passes:
            breaks.append(limit)
    if not breaks:
        raise OperatorError(f"{node.source} has no break inside the range of {variable.name}")

    def positions(values: Array) -> Array:
        return np.sum([limit.is_passed(values) for limit in breaks], axis=0)

    column = Column(categories=_interval_names(breaks))
    intervals = derive(node, column, positions, [variable], with_unit(variable.words, variable.column.unit))
    return replace(intervals, misreading=intervals.misreading or _cut_misreading(node, arguments))


def _read_breaks(arguments: Mapping[str, Node]) -> list[_Break]:
    """Return the breaks of a call. As in R, intervals include their upper end, unless `right` is FALSE.

    With `include.lowest`, the outermost interval also includes its other end.
    """
    right = literal_flag(arguments.get("right"), default=True)
    include_lowest = literal_flag(arguments.get("include.lowest"), default=False)
    points = rising_numbers(arguments["breaks"], min_count=2 if include_lowest else 1)

    breaks = [_Break(point, ends_interval=right) for point in points]
    if include_lowest:
        outermost = 0 if right else -1
        breaks[outermost] = _Break(points[outermost], ends_interval=not right)
    return breaks


def _cut_misreading(node: Node, arguments: Mapping[str, Node]) -> str:
    """Return the refusal for a call of `cut` that has another meaning in R, or an empty text."""
    breaks = arguments["breaks"]
    points = rising_numbers(breaks, min_count=1)
    has_square_brackets = breaks.kind == "list" and breaks.value != "c"
    if len(points) == 1 and points[0] >= 2 and not has_square_brackets:  # R itself refuses fewer than 2 intervals
        point = repr(points[0]).removesuffix(".0")
        return (
            f"{node.source}: R reads {point} as the number of intervals, whose breaks would depend on the data. List "
            f"the breaks in square brackets, as in cut({arguments['x'].source}, [{point}]) for one break at {point}"
        )

    for name in ("right", "include.lowest"):
        if name in arguments and not arguments[name].key:
            return f"{node.source}: R reads the third argument as labels. Write {name} = {arguments[name].source}"
    return ""


def _interval_names(breaks: Sequence[_Break]) -> tuple[str, ...]:
    """Return the names of the intervals around the breaks, as in "≤ 60", "(60, 70]" and "> 70"."""
    names = [("≤ " if breaks[0].ends_interval else "< ") + breaks[0].text]
    for lower, upper in pairwise(breaks):
        opening = "(" if lower.ends_interval else "["
        closing = "]" if upper.ends_interval else ")"
        names.append(f"{opening}{lower.text}, {upper.text}{closing}")
    names.append(("> " if breaks[-1].ends_interval else "≥ ") + breaks[-1].text)
    return tuple(names)
