"""Outlines of a run's metrics: few points with the shape of thousands. Updates read only the newest versions."""

import math
import threading
from collections import OrderedDict
from dataclasses import dataclass, field
from typing import Any

from sqlalchemy import Connection, bindparam, select

from murmur.protocol.views import MetricPoint

from ..tables import metric

MAX_PIECES = 100  # maximum for each metric; each has two points, and a chart cannot show more
CACHED_RUNS = 32  # most recently read, kept in memory

_METRICS_BETWEEN = select(metric).where(
    metric.c.run == bindparam("run"), metric.c.version.between(bindparam("first"), bindparam("last"))
)


@dataclass(slots=True)
class _Outline:
    """The extremes of a run's metrics in pieces of consecutive versions.

    Attributes:
        upto: The first version that is not included.
        size: The number of versions in a piece.
        extremes: The lowest and the highest point, by metric and number of the piece.
    """

    upto: int = 0
    size: int = 1
    extremes: dict[tuple[str, int], tuple[MetricPoint, MetricPoint]] = field(
        default_factory=dict[tuple[str, int], tuple[MetricPoint, MetricPoint]]
    )

    def add(self, low: MetricPoint, high: MetricPoint) -> None:
        """Include a lowest and a highest point, which are in the same piece, in that piece's extremes."""
        piece = (low.name, low.version // self.size)
        old_low, old_high = self.extremes.get(piece, (low, high))
        self.extremes[piece] = min(old_low, low, key=_comparable_value), max(old_high, high, key=_comparable_value)

    def widen(self) -> None:
        """Merge neighbouring pieces until there are at most `MAX_PIECES`."""
        while self.upto > self.size * MAX_PIECES:
            self.size *= 2
            before = self.extremes
            self.extremes = {}
            for low, high in before.values():
                self.add(low, high)


class Outlines:
    """A cache that reads each version's metrics once: they do not change after two later rounds are committed."""

    def __init__(self) -> None:
        self._by_run: OrderedDict[str, _Outline] = OrderedDict()
        self._lock = threading.Lock()

    def points(self, connection: Connection, run_id: str, upto: int) -> list[MetricPoint]:
        """Return the lowest and highest values in equal pieces of the versions below `upto`, ordered by version.

        The run's outline is cached, so only the versions that it does not include yet are read.
        """
        with self._lock:
            outline = self._by_run.setdefault(run_id, _Outline())
            self._by_run.move_to_end(run_id)
            if len(self._by_run) > CACHED_RUNS:
                self._by_run.popitem(last=False)  # the least recently read

            if upto > outline.upto:
                new_versions = {"run": run_id, "first": outline.upto, "last": upto - 1}
                for row in connection.execute(_METRICS_BETWEEN, new_versions):
                    point = point_of(row)
                    outline.add(point, point)
                outline.upto = upto
                outline.widen()

            # A piece's lowest and highest point may be the same one.
            points = {(point.version, point.name): point for pair in outline.extremes.values() for point in pair}
        return [points[version, name] for version, name in sorted(points) if version < upto]


def point_of(row: Any) -> MetricPoint:
    return MetricPoint(version=row.version, name=row.name, value=row.value, count=row.count, sites=row.sites or ())


def _comparable_value(point: MetricPoint) -> float:
    """Return a point's value for comparisons, in which NaN is the lowest."""
    return -math.inf if math.isnan(point.value) else point.value
