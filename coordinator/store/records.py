"""Statistics of clients: delivered and failed assignments, and upload speed."""

from __future__ import annotations

import time
from statistics import median
from typing import Any

from sqlalchemy import select

from murmur.protocol.views import Track

from .attempts import SENT
from .sql.database import Database
from .tables import assignment, update
from .tallies import Tallies

FRESH_S = 10.0  # seconds; pages ask at every event, but the result changes once per round
MEASURED = 400  # number of the newest updates
SLOW_S = 2.0  # shorter uploads are not measured, because heartbeats are less frequent


class Records:
    def __init__(self, db: Database) -> None:
        self._db = db
        self._found: tuple[float, dict[str, Track]] = (-FRESH_S, {})

    def all(self) -> dict[str, Track]:
        """Statistics by client, cached for a few seconds; clients without assignments are missing."""
        if time.monotonic() - self._found[0] > FRESH_S:
            self._found = (time.monotonic(), self._read())
        return self._found[1]

    def _read(self) -> dict[str, Track]:
        newest = select(assignment.c.client, assignment.c.phases, update.c.bytes)
        newest = newest.join(update, update.c.assignment == assignment.c.id).order_by(update.c.received_at.desc())
        speeds: dict[str, list[float]] = {}
        with self._db.read() as c:
            for name, phases, size in c.execute(newest.limit(MEASURED)):
                if speed := _speed(phases, size):
                    speeds.setdefault(name, []).append(speed)
        return {
            name: Track(done=done, lost=lost, upload_bytes_s=median(speeds[name]) if name in speeds else None)
            for name, (done, lost) in Tallies(self._db).assignments().items()
        }


def _speed(phases: list[tuple[str, float]], size: int) -> float | None:
    """Bytes per second of an upload, from the client's reported start; None if it was too short."""
    at: dict[str, Any] = dict(phases)
    if SENT not in at or "uploading" not in at or at[SENT] - at["uploading"] < SLOW_S:
        return None
    return size / (at[SENT] - at["uploading"])
