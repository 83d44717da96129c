"""The sums of a real site, which remembers their columns, and sums only new ones if the sites have changed."""

from collections.abc import Callable, Iterable, Sequence
from fractions import Fraction
from typing import Any

import numpy as np

from .columns import Floats, columns_in
from .earlier_columns import MOMENTS, EarlierColumns, Match, Summed
from .name_table import Integers
from .sums import Add, Moments, Sums

# C = columns, P = the points of a column's result

Results = tuple[Integers, Floats]  # each column's pooled count, and (C, P) points


class NeedsSameSites(Exception):
    """The sites have changed, and a value can't be computed without a sum that could be subtracted."""


class ColumnSums(Sums):
    """One site's part in the statistics for the value `name`. With `by_column`, it only sums new columns."""

    def __init__(self, add: Add, min_people: int, name: str, columns: EarlierColumns, *, by_column: bool) -> None:
        super().__init__(add, min_people)
        self._name = name
        self._columns = columns
        self._by_column = by_column
        self._tables = 0  # a pipeline has several

    def moments(self, table_NC: Any) -> Moments:
        def compute(table: Any) -> Results:
            count, mean, sd = Sums.moments(self, table)
            return count, np.column_stack([mean, sd])

        count_C, points_CP = self._results(table_NC, MOMENTS, 2, compute)
        return Moments(count_C, *points_CP.T)

    def extremes(self, table_NC: Any) -> tuple[Floats, Floats]:
        def compute(table: Any) -> Results:
            return np.zeros(table.shape[1], np.int64), np.column_stack(Sums.extremes(self, table))

        _, points_CP = self._results(table_NC, "extremes", 2, compute)
        return points_CP[:, 0], points_CP[:, 1]

    def quantiles(self, table_NC: Any, shares: Sequence[float]) -> Floats:
        def compute(table: Any) -> Results:
            return np.zeros(table.shape[1], np.int64), Sums.quantiles(self, table, shares).T

        _, points_CP = self._results(table_NC, f"quantiles {[*shares]}", len(shares), compute)
        return points_CP.T

    def totals(self, values: Iterable[float | Fraction]) -> list[Fraction]:
        if self._by_column:
            raise NeedsSameSites
        return super().totals(values)

    def add_counts(self, counts: Iterable[int]) -> list[int]:
        if self._by_column:
            raise NeedsSameSites
        return super().add_counts(counts)

    @property
    def _table(self) -> str:
        return f"{self._name} {self._tables} "

    def _results(self, table_NC: Any, statistic: str, points: int, compute: Callable[[Any], Results]) -> Results:
        self._tables += 1
        columns = [
            Summed.of(column, statistic, place=f"{self._table}{number}")
            for number, column in enumerate(columns_in(table_NC))
        ]
        if not self._by_column:
            count_C, points_CP = compute(table_NC)
        else:
            is_new_C, count_C, points_CP = self._earlier_results(columns, statistic, points)
            if is_new_C.any():
                count_C[is_new_C], points_CP[is_new_C] = compute(table_NC[:, is_new_C])
            if not is_new_C.all():
                kept = f"{(~is_new_C).sum()} of its {len(columns)} columns"
                self.notes.add(f"{kept} keep their earlier statistics, because new sums would reveal what has changed")
        self._columns.add(columns, count_C.tolist(), points_CP)
        return count_C, points_CP

    def _earlier_results(self, columns: Sequence[Summed], statistic: str, points: int) -> tuple[Any, Integers, Floats]:
        """Return which columns no site knows, and the results of the others, from the sites that know them best."""
        matches = self._columns.find(columns)
        has_same_rows = any(match and match.is_exact for match in matches)
        votes = [number for match in matches for number in _votes(match, statistic, points)]
        has_all = self._columns.are_all_found(self._table, matches)
        numbers = [has_same_rows, has_all, *votes]
        unchanged_sites, complete_sites, *totals = self._exact_totals(numbers, "the earlier results of its columns")
        exact, similar, other = np.array(totals, object).reshape(len(columns), 3, -1).transpose(1, 0, 2)

        # At one site, two columns of 0 and 1 may have the same values by chance.
        is_known_C = 2 * (exact[:, 0] + other[:, 0]) >= max(unchanged_sites, 1)
        if (is_known_C & (exact[:, 0] == 0)).any():
            raise NeedsSameSites
        best = np.where(is_known_C[:, None], exact, similar)
        voters_C = best[:, 0]
        if (voters_C == 0).any() and not unchanged_sites and not complete_sites:  # an old column may have moved
            raise NeedsSameSites
        results = (best[:, 1:] / np.maximum(voters_C, 1)[:, None]).astype(np.float64)
        return voters_C == 0, results[:, 0].round().astype(np.int64), results[:, 1:]


def _votes(match: Match | None, statistic: str, points: int) -> list[float]:
    """Return three parts, for an exact match, a similar one and one of another statistic. At most one has numbers.

    These are a 1, the pooled count and the points.
    """
    parts = np.zeros((3, 2 + points))
    if match and match.earlier.statistic != statistic:
        parts[2, 0] = 1
    elif match:
        parts[0 if match.is_exact else 1] = [1, match.earlier.pooled_count, *match.earlier.points]
    return parts.ravel().tolist()
