"""Which runs of scripts have their turn at their sites. `core.turns` decides that."""

from collections.abc import Collection
from dataclasses import dataclass

from sqlalchemy import func, or_, select, update

from murmur.protocol.reasons import Reason, as_reason
from murmur.protocol.recipes.inputs import InputKind

from ..core.rounds import State
from .attempts import Key, in_attempt
from .leases import Lease
from .sql.database import Database
from .tables import assignment, attempt, run


@dataclass(frozen=True, kw_only=True, slots=True)
class OpenRun:
    """A real run that has not ended, with its current attempt.

    Attributes:
        state_at: When the attempt entered its state.
        why: What the attempt waits for, if it says so.
        turn_at: Since when the run has its turn; None if it doesn't.
    """

    key: Key
    state: State
    state_at: float
    why: Reason
    is_paused: bool
    is_script: bool
    turn_at: float | None


class Turns:
    """The open runs and their turns. Only the leader may change these; any other process gets LeaseLost."""

    def __init__(self, db: Database, lease: Lease) -> None:
        self._db = db
        self._lease = lease

    def open_runs(self) -> dict[str, OpenRun]:
        """Return the open runs by id, in the order in which their attempts were opened."""
        return {
            row.run: OpenRun(
                key=Key(row.run, row.round, row.n),
                state=State(row.state),
                state_at=row.state_at,
                why=as_reason(row.reason, row.reason_data),
                is_paused=row.held_by is not None,
                is_script=row.kind == InputKind.SCRIPT,
                turn_at=row.turn_at,
            )
            for row in self._db.ask(_OPEN_RUNS, {})
        }

    def last_progress_at(self, key: Key) -> float:
        """Return when any client last made progress in an attempt; 0 if it has no clients yet."""
        with self._db.read() as connection:
            return connection.scalar(select(func.max(assignment.c.progress_at)).where(*in_attempt(key))) or 0.0

    def give(self, run_id: str, *, instead_of: Collection[str]) -> None:
        """Give a run its turn. These runs lose theirs, and so do ended ones, which may be resumed."""
        loses_turn = or_(run.c.id.in_(instead_of), run.c.state != "running")
        with self._db.write() as transaction:
            self._lease.check(transaction)
            transaction.execute(update(run).where(run.c.turn_at.is_not(None), loses_turn).values(turn_at=None))
            transaction.execute(update(run).where(run.c.id == run_id).values(turn_at=transaction.now))

    def revoke(self, run_id: str) -> None:
        with self._db.write() as transaction:
            self._lease.check(transaction)
            transaction.execute(update(run).where(run.c.id == run_id).values(turn_at=None))


_OPEN_RUNS = (
    select(*attempt.c["run", "round", "n", "state", "state_at", "reason", "reason_data"], *run.c["held_by", "turn_at"])
    .add_columns(run.c.provenance["profile"]["kind"].as_string().label("kind"))
    .join(run, run.c.id == attempt.c.run)
    .where(attempt.c.closed_at.is_(None), run.c.simulation.is_(None))
    .order_by(attempt.c.opened_at, attempt.c.run)
)
