"""What a site remembers of the columns that it has summed, so that it never adds one to a sum over other sites.

If a, b and c have shared the mean age, the mean with d would give d's. So that column keeps its result, also if it has
moved, has another name, or is now in months. Only the other columns are summed.
"""

import json
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from .columns import Column, Floats

MOMENTS = "moments"
MAX_COLUMNS = 20_000  # that a site remembers for a task
_FREQUENCIES = np.array([0.5, 1.1, 1.7, 2.3, 3.1])  # of the sines of a column's standardized values
_TOLERANCE = 1e-5  # of a signature, for the rounding of float32
_SIMILAR = 0.25  # standard deviations, by which a column's mean and its spread may move with its rows


class Summed(NamedTuple):
    """A column at one site, and what the sites have computed from it.

    Attributes:
        statistic: Such as "moments".
        place: The name of its shared value, and its number in that.
        signature: The same for the same values in any order and on any scale, but its sign. Empty for a constant.
        pooled_count: The values of all sites.
        points: The result, as its mean and standard deviation, its extremes or its quantiles.
    """

    statistic: str
    place: str
    rows: int
    mean: float
    sd: float
    signature: Sequence[float]
    pooled_count: int = 0
    points: Sequence[float] = ()

    @staticmethod
    def of(column: Column, statistic: str, place: str) -> Summed:
        mean = column.mean()
        sd = column.variance() ** 0.5
        signature: list[float] = []
        if sd > 1e-9 * abs(mean):
            standardized = (np.append(column.values, column.repeated) - mean) / sd
            weights = np.append(np.ones(len(column.values)), column.repeats) / len(column)
            signature = (np.sin(np.outer(_FREQUENCIES, standardized)) @ weights).tolist()
        return Summed(statistic, place, len(column), mean, sd, signature)

    def on_scale_of(self, column: Summed) -> Summed:
        """Return this result for a column that has the same rows on another scale."""
        sign = -1 if np.dot(self.signature, column.signature) < -(_TOLERANCE**2) else 1
        if sign > 0 and (self.mean, self.sd) == (column.mean, column.sd):
            return self
        factor = column.sd / self.sd
        points = column.mean + sign * factor * (np.array(self.points) - self.mean)
        if self.statistic == MOMENTS:
            return self._replace(points=[float(points[0]), factor * self.points[1]])
        return self._replace(points=sorted(points.tolist()))

    def is_similar(self, other: Summed) -> bool:
        limit = _SIMILAR * max(self.sd, other.sd)
        return abs(self.mean - other.mean) <= limit and abs(self.sd - other.sd) <= limit


class Match(NamedTuple):
    """An earlier result for a column. It `is_exact` if the column's rows are the same, and otherwise only similar."""

    earlier: Summed
    is_exact: bool


class EarlierColumns:
    """The columns of a site's earlier runs of values, and those of the current one. `str` gives all as JSON."""

    def __init__(self, text: str = "") -> None:
        self._earlier = [Summed(*fields) for fields in json.loads(text or "[]")]  # the newest first
        self._current: list[Summed] = []

    def __str__(self) -> str:
        if len(self._current) > MAX_COLUMNS:  # the site could then not tell which are new
            return ""
        return json.dumps([*self._current, *self._earlier][:MAX_COLUMNS])

    def add(self, columns: Sequence[Summed], pooled_counts: Sequence[int], points_CP: Floats) -> None:
        for column, count, points in zip(columns, pooled_counts, points_CP.tolist(), strict=True):
            self._current.append(column._replace(pooled_count=int(count), points=points))

    def find(self, columns: Sequence[Summed]) -> list[Match | None]:
        """Return the earlier result of each column, if it has one."""
        exact = self._with_same_rows(columns)
        has_same_rows = any(exact)  # then a column that varies is new, however similar it is
        newest_at = {(earlier.place, earlier.statistic): earlier for earlier in reversed(self._earlier)}

        matches: list[Match | None] = []
        for column, same in zip(columns, exact, strict=True):
            similar = newest_at.get((column.place, column.statistic))
            if same:
                matches.append(Match(same.on_scale_of(column), is_exact=True))
            elif similar and similar.is_similar(column) and not (has_same_rows and column.signature):
                matches.append(Match(similar, is_exact=False))
            else:
                matches.append(None)
        return matches

    def are_all_found(self, table: str, matches: Sequence[Match | None]) -> bool:
        """Return whether a table, whose places start so, still has all its earlier columns. Then the others are new."""
        places = {earlier.place for earlier in self._earlier if earlier.place.startswith(table)}
        found = {match.earlier.place for match in matches if match}
        return places <= found if places else not self._earlier

    def _with_same_rows(self, columns: Sequence[Summed]) -> list[Summed | None]:
        counts = {column.rows for column in columns}
        candidates = [earlier for earlier in self._earlier if earlier.signature and earlier.rows in counts]
        signatures = np.array([earlier.signature for earlier in candidates]).reshape(-1, len(_FREQUENCIES))

        found: list[Summed | None] = []
        for column in columns:
            own = np.array(column.signature or [np.inf])
            distances = np.minimum(np.abs(signatures - own).max(1), np.abs(signatures + own).max(1))
            same = [candidates[number] for number in np.flatnonzero(distances < _TOLERANCE)]
            same.sort(key=lambda earlier: (earlier.statistic != column.statistic, earlier.place != column.place))
            found.append(same[0] if same else None)
        return found
