"""Writes heartbeats in batches, because every client sends them regularly and each one is small.

Receiving a heartbeat shows that the client is alive (`heard_at`). More bytes or steps than before, or another phase,
show that it makes progress (`progress_at`).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from sqlalchemy import bindparam, delete, or_, select, update

from murmur.protocol.errors import MurmurError, NotFound
from murmur.protocol.messages import Progress

from .attempts import HELD, phases_with, refusal, same_attempt
from .sql.database import Database, Transaction
from .sql.times import ONLINE_S
from .tables import assignment, attempt, client, event

EVENT_S = 1.0  # minimum interval between two progress events of a run; pages then read the rows


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """The progress of a client's assignment. fence: None if the agent does not send it."""

    client: str
    assignment: str
    fence: int | None
    said: Progress


@dataclass(frozen=True, slots=True)
class ClientSeen:
    """A client polled for work. expected_s: how long it will now be silent."""

    client: str
    info: dict[str, Any]
    expected_s: float = 0.0


class HeartbeatStore:
    def __init__(self, db: Database) -> None:
        self._db = db
        self._last_event: dict[str, tuple[float, int]] = {}  # run -> time and id of its last progress event

    def note(self, seen: Sequence[ClientSeen], beats: Sequence[Heartbeat]) -> list[MurmurError | None]:
        """Write all heartbeats; returns for each why it was refused, or None."""
        with self._db.write() as t:
            if seen:
                _see(t, {s.client: s for s in seen})
            return self._record(t, beats) if beats else []

    def _record(self, t: Transaction, beats: Sequence[Heartbeat]) -> list[MurmurError | None]:
        rows = {row.id: row for row in t.execute(_PARTS, {"ids": list({s.assignment for s in beats})})}
        refused: list[MurmurError | None] = []
        moved = list[dict[str, Any]]()
        turned = list[dict[str, Any]]()
        unchanged = list[dict[str, Any]]()
        runs = set[str]()
        for beat in beats:
            row = rows.get(beat.assignment)
            refused.append(_refusal(row, beat))
            if row is None or refused[-1] is not None:
                continue
            counts = _counts(beat.said)
            if row.state == "uploaded":  # the complete update was already counted
                counts = (*counts[:3], row.bytes)
            key = {"_id": row.id, "_fence": row.fence, "_now": t.now}
            if counts == (row.phase, row.step, row.steps, row.bytes):
                unchanged.append(key)
                continue
            phase, step, steps, sent = counts
            gap_s = max(row.gap_s, t.now - row.progress_at)
            values = {**key, "_phase": phase, "_step": step, "_steps": steps, "_bytes": sent, "_gap_s": gap_s}
            if phase == row.phase:
                moved.append(values)
            else:
                turned.append({**values, "_phases": phases_with(row.phases, phase, t.now)})
            runs.add(row.run)
        if moved:
            t.execute(_MOVED, moved)
        if turned:
            t.execute(_TURNED, turned)
        if unchanged:
            t.execute(_UNCHANGED, unchanged)
        for run in sorted(runs):
            self._log_progress(t, run)
        return refused

    def _log_progress(self, t: Transaction, run: str) -> None:
        """Log one event for the progress of a run's clients; the next one replaces it, to keep the log small."""
        logged_at, last = self._last_event.get(run, (0.0, 0))
        if t.now - logged_at < EVENT_S:
            return
        if last:
            t.execute(delete(event).where(event.c.id == last))
        t.append("progress", run)
        self._last_event[run] = (t.now, t.newest_event)


_PARTS = (
    select(
        *(assignment.c[name] for name in ("id", "run", "client", "state", "fence", "phase", "step", "steps", "bytes"))
    )
    .add_columns(assignment.c.progress_at, assignment.c.gap_s, assignment.c.reason, assignment.c.phases)
    .add_columns(attempt.c.closed_at)
    .join(attempt, same_attempt())
    .where(assignment.c.id.in_(bindparam("ids", expanding=True)))
)
# SQLAlchemy does not support IN with several parameter sets
_STILL = or_(*(assignment.c.state == state for state in HELD))
_MINE = (assignment.c.id == bindparam("_id"), assignment.c.fence == bindparam("_fence"), _STILL)
_UNCHANGED = update(assignment).where(*_MINE).values(heard_at=bindparam("_now"))
_MOVED = _UNCHANGED.values(
    progress_at=bindparam("_now"),
    phase=bindparam("_phase"),
    step=bindparam("_step"),
    steps=bindparam("_steps"),
    bytes=bindparam("_bytes"),
    gap_s=bindparam("_gap_s"),
)
_TURNED = _MOVED.values(phases=bindparam("_phases"))  # started another phase


def _counts(said: Progress) -> tuple[str, int, int, int]:
    """(phase, step, steps, bytes sent). Downloaded bytes count as steps, because they are not sent."""
    if said.phase == "downloading":
        return said.phase, said.bytes, said.steps, 0
    return said.phase, said.step, said.steps, said.bytes if said.phase == "uploading" else 0


def _refusal(row: Any, beat: Heartbeat) -> MurmurError | None:
    if row is None or row.client != beat.client:
        return NotFound(f"no assignment {beat.assignment!r} of this client")
    return refusal(row._mapping, beat.fence)


def _see(t: Transaction, seen: dict[str, ClientSeen]) -> None:
    rows = {row.id: row for row in t.execute(_BEFORE, {"names": list(seen)})}
    if back := [name for name, row in rows.items() if (row.expected_at or 0.0) < t.now]:
        t.append_each("client", [{"client": name, "online": True} for name in back])
        t.execute(_CHANGED, [{"_id": name, "online_at": t.now} for name in back])
    until = [{"_id": name, "_now": t.now, "_expected_at": t.now + seen[name].expected_s + ONLINE_S} for name in rows]
    if until:
        t.execute(_SEEN, until)
    if changed := [name for name, row in rows.items() if seen[name].info and row.info != seen[name].info]:
        t.execute(_CHANGED, [{"_id": name, "info": seen[name].info} for name in changed])


_BEFORE = select(client.c.id, client.c.expected_at, client.c.info).where(
    client.c.id.in_(bindparam("names", expanding=True))
)
_CHANGED = update(client).where(client.c.id == bindparam("_id"))  # the columns are those named at execution
_SEEN = _CHANGED.values(seen_at=bindparam("_now"), expected_at=bindparam("_expected_at"))
