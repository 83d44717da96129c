"""Batched writes of heartbeats, because every client sends them regularly and each one is small.

Receiving a heartbeat shows that the client is alive (`heard_at`). More bytes or steps than before, or another phase,
show that it makes progress (`progress_at`). A job that works without taking steps does so too, so only a further one of
its counted steps sets `step_at`.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from sqlalchemy import bindparam, delete, func, or_, select, update

from murmur.protocol.errors import MurmurError, NotFound
from murmur.protocol.messages import Progress
from murmur.protocol.recipes.rounds import Cohort

from . import tables
from .attempts import HELD, phases_with, refusal, same_attempt
from .late_work import LATE, TRAINED, is_late
from .sql.database import Database, Transaction
from .sql.times import ONLINE_S
from .tables import assignment, attempt, client, event

EVENT_INTERVAL_S = 1.0  # minimum interval between two progress events of a run; pages then read the rows


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """The progress of a client's assignment. `fence` is None if the agent does not send it."""

    client: str
    assignment: str
    fence: int | None
    progress: Progress


@dataclass(frozen=True, slots=True)
class ClientSeen:
    """A client's poll for work. `info` describes its agent, and `expected_s` is how long it will now be silent."""

    client: str
    info: dict[str, Any]
    expected_s: float = 0.0


class HeartbeatStore:
    """Writes many polls and heartbeats in one transaction."""

    def __init__(self, db: Database) -> None:
        self._db = db
        self._last_event: dict[str, tuple[float, int]] = {}  # run -> time and id of its last progress event

    def note(self, seen: Sequence[ClientSeen], beats: Sequence[Heartbeat]) -> list[MurmurError | None]:
        """Write polls and heartbeats, and return for each heartbeat why it was refused, or None."""
        with self._db.write() as transaction:
            if seen:
                _record_polls(transaction, {poll.client: poll for poll in seen})
            return self._record_heartbeats(transaction, beats) if beats else []

    def _record_heartbeats(self, transaction: Transaction, beats: Sequence[Heartbeat]) -> list[MurmurError | None]:
        """Write heartbeats to their assignments, and return for each why it was refused, or None.

        The accepted ones are sorted by the columns that they change, so that three statements write all of them.
        """
        assignment_ids = list({beat.assignment for beat in beats})
        rows = {row.id: row for row in transaction.execute(_ASSIGNMENTS_BY_ID, {"ids": assignment_ids})}

        refusals: list[MurmurError | None] = []
        only_alive = list[dict[str, Any]]()
        progressed = list[dict[str, Any]]()
        changed_phase = list[dict[str, Any]]()
        runs_with_progress = set[str]()
        for beat in beats:
            row = rows.get(beat.assignment)
            error = _refusal(row, beat)
            refusals.append(error)
            if row is None or error is not None:
                continue
            if is_late(row.state, row.phase):  # nobody waits for it, so only its end matters
                if row.phase == LATE and beat.progress.phase == TRAINED:
                    transaction.execute(_RECORD_TRAINED, {"_id": row.id})
                continue

            position = _position_of(beat.progress)
            if row.state == "uploaded":  # the complete update was already counted
                position = position._replace(sent_bytes=row.bytes)
            values = {"_id": row.id, "_fence": row.fence, "_now": transaction.now}
            # An outage is no lack of progress, and says nothing about the client's pace.
            was_away = transaction.now - row.heard_at > row.patience_s
            if position == (row.phase, row.step, row.steps, row.bytes) and not was_away:
                only_alive.append(values)
                continue

            gap_s = 0.0 if was_away else transaction.now - row.progress_at
            values |= {
                "_step_at": transaction.now if _is_further_step(row, beat.progress) else row.step_at,
                "_device": beat.progress.device or row.device,
                "_phase": position.phase,
                "_step": position.step,
                "_steps": position.steps,
                "_bytes": position.sent_bytes,
                "_gap_s": max(row.gap_s, gap_s),  # its longest time without progress
            }
            if position.phase == row.phase:
                progressed.append(values)
            else:
                changed_phase.append({**values, "_phases": phases_with(row.phases, position.phase, transaction.now)})
            runs_with_progress.add(row.run)

        if progressed:
            transaction.execute(_RECORD_PROGRESS, progressed)
        if changed_phase:
            transaction.execute(_RECORD_NEW_PHASE, changed_phase)
        if only_alive:
            transaction.execute(_RECORD_ALIVE, only_alive)
        for run in sorted(runs_with_progress):
            self._log_progress(transaction, run)
        return refusals

    def _log_progress(self, transaction: Transaction, run: str) -> None:
        """Log one event for the progress of a run's clients; the next one replaces it, to keep the log small."""
        logged_at, last_event_id = self._last_event.get(run, (0.0, 0))
        if transaction.now - logged_at < EVENT_INTERVAL_S:
            return
        if last_event_id:
            transaction.execute(delete(event).where(event.c.id == last_event_id))
        transaction.append_event("progress", run)
        self._last_event[run] = (transaction.now, transaction.newest_event)


_PATIENCE_S = tables.run.c.recipe["cohort"]["patience_s"].as_float()
_ASSIGNMENTS_BY_ID = (
    select(
        *(assignment.c[name] for name in ("id", "run", "client", "state", "fence", "phase", "step", "steps", "bytes"))
    )
    .add_columns(assignment.c.progress_at, assignment.c.gap_s, assignment.c.reason, assignment.c.phases)
    .add_columns(assignment.c.reason_data, assignment.c.heard_at, attempt.c.closed_at)
    .add_columns(assignment.c.step_at, assignment.c.device)
    .add_columns(func.coalesce(_PATIENCE_S, Cohort().patience_s).label("patience_s"))
    .join(tables.run, tables.run.c.id == assignment.c.run)
    .join(attempt, same_attempt())
    .where(assignment.c.id.in_(bindparam("ids", expanding=True)))
)
# SQLAlchemy does not support IN with several parameter sets
_IS_HELD = or_(*(assignment.c.state == state for state in HELD))
_OF_CURRENT_HOLDER = (assignment.c.id == bindparam("_id"), assignment.c.fence == bindparam("_fence"), _IS_HELD)
_RECORD_ALIVE = update(assignment).where(*_OF_CURRENT_HOLDER).values(heard_at=bindparam("_now"))
_RECORD_PROGRESS = _RECORD_ALIVE.values(
    progress_at=bindparam("_now"),
    phase=bindparam("_phase"),
    step=bindparam("_step"),
    steps=bindparam("_steps"),
    bytes=bindparam("_bytes"),
    gap_s=bindparam("_gap_s"),
    step_at=bindparam("_step_at"),
    device=bindparam("_device"),
)
_RECORD_NEW_PHASE = _RECORD_PROGRESS.values(phases=bindparam("_phases"))  # started another phase
_RECORD_TRAINED = (
    update(assignment).where(assignment.c.id == bindparam("_id"), assignment.c.phase == LATE).values(phase=TRAINED)
)


class _Position(NamedTuple):
    """How far a client is with its assignment, as the assignment's row stores it."""

    phase: str
    step: int
    steps: int
    sent_bytes: int


def _position_of(progress: Progress) -> _Position:
    """Return the position that a client reports. Downloaded bytes count as steps, because they are not sent."""
    if progress.phase == "downloading":
        return _Position(progress.phase, progress.bytes, progress.steps, 0)
    sent_bytes = progress.bytes if progress.phase == "uploading" else 0
    return _Position(progress.phase, progress.step, progress.steps, sent_bytes)


def _is_further_step(row: Any, progress: Progress) -> bool:
    """Return whether a report has a new step. A job that only shows that it works changes the total, or has none."""
    is_first = row.phase != "training" or not row.steps
    return progress.phase == "training" and progress.steps > 0 and (is_first or progress.step != row.step)


def _refusal(row: Any, beat: Heartbeat) -> MurmurError | None:
    if row is None or row.client != beat.client:
        return NotFound(f"no assignment {beat.assignment!r} of this client")
    if is_late(row.state, row.phase):
        return None
    return refusal(row._mapping, beat.fence)


def _record_polls(transaction: Transaction, seen: dict[str, ClientSeen]) -> None:
    """Record the polls of clients, by name: who is online again, until when, and what its agent says of itself."""
    rows = {row.id: row for row in transaction.execute(_CLIENTS_BY_NAME, {"names": list(seen)})}

    # A client counts as online until its `expected_at`, which each poll sets again below.
    back_online = [name for name, row in rows.items() if (row.expected_at or 0.0) < transaction.now]
    if back_online:
        transaction.append_events("client", [{"client": name, "online": True} for name in back_online])
        transaction.execute(_UPDATE_CLIENT, [{"_id": name, "online_at": transaction.now} for name in back_online])

    times = [
        {"_id": name, "_now": transaction.now, "_expected_at": transaction.now + seen[name].expected_s + ONLINE_S}
        for name in rows
    ]
    if times:
        transaction.execute(_RECORD_SEEN, times)

    # An empty `info` keeps the stored one.
    with_new_info = [name for name, row in rows.items() if seen[name].info and row.info != seen[name].info]
    if with_new_info:
        transaction.execute(_UPDATE_CLIENT, [{"_id": name, "info": seen[name].info} for name in with_new_info])


_CLIENTS_BY_NAME = select(client.c.id, client.c.expected_at, client.c.info).where(
    client.c.id.in_(bindparam("names", expanding=True))
)
_UPDATE_CLIENT = update(client).where(client.c.id == bindparam("_id"))  # the columns are those named at execution
_RECORD_SEEN = _UPDATE_CLIENT.values(seen_at=bindparam("_now"), expected_at=bindparam("_expected_at"))
