"""Outlines of a run's metrics: few points with the shape of thousands. Updates read only the newest versions."""

from __future__ import annotations

import threading
from collections import OrderedDict
from dataclasses import dataclass, field
from typing import Any

from sqlalchemy import Connection, bindparam, select

from murmur.protocol.views import MetricPoint

from ..tables import metric

PIECES = 100  # maximum for each metric; each has two points, and a chart cannot show more
_NEW = select(metric).where(
    metric.c.run == bindparam("run"), metric.c.version.between(bindparam("first"), bindparam("last"))
)
RUNS = 32  # most recently read, kept in memory


@dataclass(slots=True)
class _Outline:
    """upto: the first version that is not included. extremes: lowest and highest by metric and piece of `size`."""

    upto: int = 0
    size: int = 1
    extremes: dict[tuple[str, int], tuple[MetricPoint, MetricPoint]] = field(
        default_factory=dict[tuple[str, int], tuple[MetricPoint, MetricPoint]]
    )

    def add(self, low: MetricPoint, high: MetricPoint) -> None:
        piece = (low.name, low.version // self.size)
        before = self.extremes.get(piece, (low, high))
        self.extremes[piece] = min(before[0], low, key=_value), max(before[1], high, key=_value)

    def widen(self) -> None:
        """Merge neighbouring pieces until there are at most PIECES."""
        while self.upto > self.size * PIECES:
            self.size *= 2
            before = self.extremes
            self.extremes = {}
            for low, high in before.values():
                self.add(low, high)


class Outlines:
    """Reads each version's metrics once: they do not change after two later rounds are committed."""

    def __init__(self) -> None:
        self._of: OrderedDict[str, _Outline] = OrderedDict()
        self._lock = threading.Lock()

    def points(self, c: Connection, run_id: str, upto: int) -> list[MetricPoint]:
        """Lowest and highest values in equal pieces of the versions below `upto`, ordered by version."""
        with self._lock:
            outline = self._of.setdefault(run_id, _Outline())
            self._of.move_to_end(run_id)
            if len(self._of) > RUNS:
                self._of.popitem(last=False)
            if upto > outline.upto:
                for row in c.execute(_NEW, {"run": run_id, "first": outline.upto, "last": upto - 1}):
                    point = point_of(row)
                    outline.add(point, point)
                outline.upto = upto
                outline.widen()
            found = {(p.version, p.name): p for both in outline.extremes.values() for p in both}
        return [found[key] for key in sorted(found) if key[0] < upto]


def point_of(row: Any) -> MetricPoint:
    return MetricPoint(version=row.version, name=row.name, value=row.value, count=row.count, sites=row.sites or ())


def _value(point: MetricPoint) -> float:
    return point.value if point.value == point.value else float("-inf")
