"""Signs in one table's values that something was recorded in another way than the dictionary says."""

import re
from collections import Counter
from collections.abc import Sequence
from itertools import pairwise
from statistics import quantiles

from .grid import clean
from .joint_dictionary import MOST_CODES
from .values import Value

_USUAL_CODE = re.compile(r"(-?9+|-?9+[5-8]|-?88+|-?77+|-[1-8])([.,]0+)?|99+[.,]9+")  # for "not known"
_RARER_CODE = re.compile(r"(9[5-8]|88|77)([.,]0+)?")  # in one row, such a number is more often a high value
_UNIT_RATIO = 20  # between neighbouring values; metres and centimetres differ by 100
_SPREAD_IN_ONE_UNIT = 5  # the largest ratio of the values on one side of such a gap
_LEAST_DISTANCE = 3  # of a code from other values, except on a short scale
_REPEATED_ROWS = 10


def isolated_codes(cells: Sequence[str], values: Sequence[Value]) -> list[str]:
    """Return the cells that are usual codes for "not known", such as 999 or -9, and far from all other values."""
    numbers = [(clean(cell), value) for cell, value in zip(cells, values, strict=False) if isinstance(value, float)]
    candidates = {cell: value for cell, value in dict(numbers).items() if _USUAL_CODE.fullmatch(cell)}
    others = [value for cell, value in numbers if cell not in candidates]
    if len(set(others)) < 2:
        return []

    # A candidate near the other values is one of them, and widens their range, as -1 and then -2 do on a scale.
    far = _far_distance(others)
    low, high = min(others), max(others)
    has_negatives = low < 0
    row_counts = Counter(cell for cell, _ in numbers)
    codes: list[str] = []
    for cell, value in sorted(candidates.items(), key=lambda candidate: abs(candidate[1])):
        is_lone_negative = not has_negatives and value <= min(low, 0) - _LEAST_DISTANCE
        is_high_value = _RARER_CODE.fullmatch(cell) and row_counts[cell] == 1 and high < value < 2 * high
        if is_high_value or (low - far < value < high + far and not is_lone_negative):
            low, high = min(low, value), max(high, value)
        else:
            codes.append(cell)
    return codes


def value_doubts(numbers: Sequence[float]) -> list[str]:
    """Return what a person should check about a column's numbers: a code at their lower end, or mixed units."""
    distinct = sorted(set(numbers))
    if len(distinct) <= MOST_CODES:
        return []
    doubts: list[str] = []

    lowest, next_lowest = distinct[:2]
    is_isolated_zero = lowest == 0 and next_lowest >= _far_distance([number for number in numbers if number])
    if is_isolated_zero or (lowest in (-1, -9) and next_lowest >= 0):
        doubts.append(f"{lowest:g} is unlike the other values: if it means not known, set missing = [{lowest:g}]")

    positives = [number for number in distinct if number > 0]
    for below, above in pairwise(positives):
        # Skewed values, such as times and costs, have gaps at their ends too, but spread widely beyond them.
        spread = max(below / positives[0], positives[-1] / above)
        if lowest >= 0 and above > _UNIT_RATIO * below and spread <= _SPREAD_IN_ONE_UNIT:
            doubts.append(f"has no values between {below:g} and {above:g}: check that all have the same unit")
    return doubts


def repetition_notes(row_hashes: Sequence[int]) -> list[str]:
    """Return a note if rows repeat, as after pasting an export twice or after a wrong join."""
    counts = Counter(row_hashes).values()
    if len(counts) >= 3 * _REPEATED_ROWS and all(count % 2 == 0 for count in counts):
        return ["every row occurs twice: if these are the same people, delete the copies"]

    first_rows = row_hashes[:_REPEATED_ROWS]
    if len(set(first_rows)) == _REPEATED_ROWS:
        for start in range(_REPEATED_ROWS, len(row_hashes)):
            if row_hashes[start] == row_hashes[0] and row_hashes[start : start + _REPEATED_ROWS] == first_rows:
                return [f"the first rows occur again after {start} rows: if they were pasted twice, delete them"]
    return []


def _far_distance(numbers: Sequence[float]) -> float:
    """Return the distance from which a value is far from these numbers."""
    span = max(numbers) - min(numbers)
    if len(set(numbers)) <= MOST_CODES:  # on a short scale, the next number is not far
        return max(span, 2)
    lower_quartile, _, upper_quartile = quantiles(numbers)
    return max(upper_quartile - lower_quartile, span / 4, _LEAST_DISTANCE)
