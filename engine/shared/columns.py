"""The columns of a table of numbers, which stay as small as the table if that is sparse."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Column:
    """A column's known values: those in `values`, and `repeats` times `repeated`, such as a sparse table's zeros."""

    values: Floats
    repeats: int = 0
    repeated: float = 0.0

    def __len__(self) -> int:
        return len(self.values) + self.repeats

    def __neg__(self) -> Column:
        return Column(-self.values, self.repeats, -self.repeated)

    def mean(self) -> float:
        return (float(self.values.sum()) + self.repeats * self.repeated) / max(1, len(self))

    def variance(self) -> float:
        mean = self.mean()
        squares = float(((self.values - mean) ** 2).sum()) + self.repeats * (self.repeated - mean) ** 2
        return squares / max(1, len(self))

    def sorted(self) -> Column:
        return Column(np.sort(self.values), self.repeats, self.repeated)

    def clipped(self, low: float, high: float) -> Column:
        return Column(self.values.clip(low, high), self.repeats, min(max(self.repeated, low), high))

    def at(self, place: int) -> float:
        """Return the value at this place of a sorted column, from 0."""
        smaller = int(self.values.searchsorted(self.repeated))
        if place < smaller:
            return float(self.values[place])
        return self.repeated if place < smaller + self.repeats else float(self.values[place - self.repeats])

    def count_up_to(self, points: Floats) -> NDArray[np.int64]:
        """Return how many values of a sorted column are at or below each point."""
        return self.values.searchsorted(points, "right") + self.repeats * (self.repeated <= points)


def columns_in(table_NC: Any) -> Iterator[Column]:
    """Yield the columns of an array or of a sparse table of SciPy, in which NaN is a missing value."""
    if not hasattr(table_NC, "tocsc"):
        yield from (Column(column[~np.isnan(column)]) for column in table_NC.T)
        return

    matrix = table_NC.tocsc()
    for start, end in zip(matrix.indptr, matrix.indptr[1:], strict=False):
        stored = matrix.data[start:end].astype(np.float64)
        yield Column(stored[~np.isnan(stored)], repeats=int(matrix.shape[0] - len(stored)))
