"""Rating scales whose ends a file labels, such as 1 = very poor and 10 = very good."""

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from .columns import means_not_known

USUAL_TOPS = (1, 2, 3, 4, 5, 6, 10, 100)
CODE_LIKE_TOPS = (7, 8, 9)  # these also stand for "refused" or "not known", perhaps in another language
MOST_STRAY_VALUES = 3  # with more distinct values beyond its labels, a column is a count or a measurement
_CODE_IN_TITLE = re.compile(r"(?<![\w.-])(-?\d+) ?=(?=([^,;=()]*))")  # a label may include the next code


@dataclass(frozen=True, slots=True)
class Scale:
    """The lowest and the highest value of a rating scale."""

    low: int
    high: int

    def __contains__(self, number: float) -> bool:
        return self.low <= number <= self.high


def labelled_scale(labels: Mapping[str, str], numbers: Collection[float]) -> Scale | None:
    """Return the scale that a column's labels describe, or None if they may be special codes among other numbers.

    1 = poor, 5 = excellent and 9 = unknown describe a scale from 1 to 5, but 0 = never and 98 = forgot don't.

    Args:
        labels: The label of each code.
        numbers: The column's known values.
    """
    points = {int(code) for code, label in labels.items() if _is_whole(code) and not means_not_known(label)}
    if len(points) < 2:
        return None

    scale = Scale(min(points), max(points))
    if scale.low not in (0, 1, -scale.high):
        return None
    if scale.high in CODE_LIKE_TOPS:
        has_gaps = not points.union(numbers).issuperset(range(scale.low, scale.high))
        if has_gaps:
            return None
    elif scale.high not in USUAL_TOPS:
        return None

    stray_values = {number for number in numbers if number not in scale}
    return scale if len(stray_values) <= MOST_STRAY_VALUES else None


def labels_in_title(title: str) -> dict[str, str]:
    """Return the label of each code that a column's title explains, as "health (1=excellent, ..., 5=poor)" does."""
    return {code: label.strip() for code, label in _CODE_IN_TITLE.findall(title)}


def special_codes(labels: Mapping[str, str], numbers: Collection[float]) -> dict[str, str]:
    """Return the labels of the codes that may not be real numbers: all except the points of a scale."""
    if labelled_scale(labels, numbers) is None:
        return dict(labels)
    return {code: label for code, label in labels.items() if means_not_known(label) or not _is_whole(code)}


def _is_whole(code: str) -> bool:
    return bool(re.fullmatch(r"-?\d+", code))
