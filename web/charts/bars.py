"""Horizontal bars with their labels and numbers, which the macro `bars` of parts.html draws."""

import math
from collections.abc import Iterable
from dataclasses import dataclass

from murmur.protocol.metrics import lower_is_better


@dataclass(frozen=True, kw_only=True, slots=True)
class Bar:
    """A value with its label.

    Attributes:
        text: The value as it is printed.
        share: The bar's length, from 0 to 1; None for a value without a bar.
        is_main: Whether it is the value that the others are compared with.
    """

    label: str
    text: str
    share: float | None
    is_main: bool = False


def is_share(metric: str, value: float) -> bool:
    """Return whether a value can be drawn on a scale from 0 to 1, on which longer is better."""
    return 0 <= value <= 1 and not lower_is_better(metric)


def shares_of(metric: str, values: Iterable[float]) -> list[float | None]:
    """Return the lengths of the bars for several values of one metric. They start at 0, so that no gap looks larger."""
    values = list(values)
    drawable = [value for value in values if math.isfinite(value) and value >= 0]
    full_bar = 1.0 if all(is_share(metric, value) for value in drawable) else max(drawable) or 1.0
    return [value / full_bar if value in drawable else None for value in values]
