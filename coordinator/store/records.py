"""Statistics of clients: delivered and failed assignments, and upload speed."""

import time
from statistics import median

from sqlalchemy import select

from murmur.protocol.views import Track

from .attempts import SENT
from .sql.database import Database
from .tables import assignment, update
from .tallies import Tallies

FRESH_S = 10.0  # seconds; pages ask at every event, but the result changes once per round
MEASURED_UPDATES = 400  # number of the newest updates, of all clients together, that determine upload speeds
MIN_UPLOAD_S = 2.0  # shorter uploads are not measured, because heartbeats are less frequent


class Records:
    """The track record of each client, for pages."""

    def __init__(self, db: Database) -> None:
        self._db = db
        self._cache: tuple[float, dict[str, Track]] = (-FRESH_S, {})  # when it was read, and the statistics

    def all(self) -> dict[str, Track]:
        """Return the statistics by client, cached for a few seconds. Clients without assignments are missing."""
        read_at, tracks = self._cache
        if time.monotonic() - read_at > FRESH_S:
            read_at = time.monotonic()
            tracks = self._read()
            self._cache = (read_at, tracks)
        return tracks

    def _read(self) -> dict[str, Track]:
        """Return each client's numbers of done and lost assignments, and its median speed in recent uploads."""
        newest_updates = (
            select(assignment.c.client, assignment.c.phases, update.c.bytes)
            .join(update, update.c.assignment == assignment.c.id)
            .order_by(update.c.received_at.desc())
            .limit(MEASURED_UPDATES)
        )
        speeds: dict[str, list[float]] = {}
        with self._db.read() as connection:
            for name, phases, size in connection.execute(newest_updates):
                if speed := _upload_speed(phases, size):
                    speeds.setdefault(name, []).append(speed)

        return {
            name: Track(done=done, lost=lost, upload_bytes_s=median(speeds[name]) if name in speeds else None)
            for name, (done, lost) in Tallies(self._db).assignments().items()
        }


def _upload_speed(phases: list[tuple[str, float]], size: int) -> float | None:
    """Return the bytes per second of an upload, from the client's reported start; None if it was too short."""
    started_at = dict(phases)
    if SENT not in started_at or "uploading" not in started_at:
        return None
    duration_s = started_at[SENT] - started_at["uploading"]
    return None if duration_s < MIN_UPLOAD_S else size / duration_s
