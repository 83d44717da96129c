"""Simulated runs: stored like real ones by the simulating process, with the data needed to resume them.

The conductor ignores them. Each process that starts or resumes a run gets its next fence, and every write checks that
the fence is still the newest. So if two processes simulate one run, only the later one can write.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from sqlalchemy import Connection, Update, and_, insert, select, update

from murmur.protocol.errors import Conflict, NotFound
from murmur.protocol.metrics import Totals
from murmur.protocol.reasons import Why, reason_fields
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.provenance import Provenance

from ..core.rounds import State
from .attempts import Key
from .earlier_rules import require_current_rules
from .privacy import Spent, spend
from .results import add_metrics, add_version
from .run_steps import end_run, record_provenance, shorten_run, start_run
from .sql.database import Database, Transaction
from .tables import alias, attempt, round_, run, version


@dataclass(frozen=True, kw_only=True, slots=True)
class StoredVersion:
    """A version: the blobs of its model and, if any, of the server's state."""

    sha256: str
    bytes: int
    optimizer: str | None
    contributors: Sequence[str]


@dataclass(frozen=True, kw_only=True, slots=True)
class SimulationState:
    """The stored state of a simulated run.

    Attributes:
        fence: The number of the process that may write to it.
        description: What is simulated, and how.
        newest: Its newest version.
        rounds: For each committed round, in order, its clients and the data that later rounds need.
        clip_norm: The bound for the next round's updates, if it is adaptive.
    """

    fence: int
    recipe: Recipe
    provenance: Provenance | None
    description: dict[str, Any]
    newest: StoredVersion
    rounds: tuple[tuple[tuple[str, ...], dict[str, Any]], ...]
    clip_norm: float | None


class Simulations:
    """The reads and writes of a simulating process."""

    def __init__(self, db: Database) -> None:
        self._db = db

    def start(
        self,
        run_id: str,
        recipe: Recipe,
        description: Mapping[str, Any],
        first_version: StoredVersion,
        *,
        by: str,
        provenance: Provenance | None = None,
    ) -> int:
        """Create a run with its version 0 and its first round, and return its fence."""
        with self._db.write() as transaction:
            start_run(transaction, run_id, recipe, sha256=first_version.sha256, size=first_version.bytes, by=by)
            transaction.execute(update(run).where(run.c.id == run_id).values(simulation=dict(description), fence=1))
            if provenance:
                record_provenance(transaction, run_id, provenance)
            _open_round(transaction, run_id, 1, "train", None)
        return 1

    def resume(self, run_id: str, *, by: str) -> SimulationState:
        """Take over a simulated run with a new fence, so that earlier processes can't write, and return its state.

        Raises:
            NotFound: There is no such run.
            Conflict: It has ended or is not a simulation.
        """
        is_resumable = (run.c.id == run_id, run.c.state == "running", run.c.simulation.is_not(None))
        with self._db.write() as transaction:
            row = transaction.execute(select(run.c.state, run.c.simulation).where(run.c.id == run_id)).first()
            if row is None:
                raise NotFound(Why.NO_RUN(run=run_id))
            if row.simulation is None:
                raise Conflict(f"{run_id} is not a simulation: the coordinator continues it")
            require_current_rules(transaction, run_id)

            values = {"fence": run.c.fence + 1, "held_by": None, "held_why": "", "reason_data": None}
            if not transaction.execute(update(run).where(*is_resumable).values(**values)).rowcount:
                raise Conflict(f"{run_id} is {row.state} and cannot be resumed")
            transaction.append_event("run", run_id, state="running", by=by)
            return _read_state(transaction, run_id)

    def find(self, run_id: str) -> SimulationState:
        """Return the state of a simulated run. Raises NotFound."""
        with self._db.read() as connection:
            return _read_state(connection, run_id)

    def unfinished(self, command: str) -> list[tuple[str, int]]:
        """Return the unfinished runs of this command, each with its number of completed rounds, newest first."""
        query = select(run.c.id, run.c.simulation).where(run.c.state == "running", run.c.simulation.is_not(None))
        with self._db.read() as connection:
            rows = connection.execute(query.order_by(run.c.created_at.desc())).all()
            run_ids = [run_id for run_id, simulation in rows if simulation.get("command") == command]
            return [(run_id, connection.scalar(_newest_version_query(run_id)) or 0) for run_id in run_ids]

    def commit(
        self,
        key: Key,
        fence: int,
        new_version: StoredVersion,
        metrics: Mapping[int, Totals],
        resume_data: Mapping[str, Any],
        *,
        spent: Spent | None = None,
        clip_norm: float | None = None,
        facts: Mapping[str, Any],
        trains: bool = True,
    ) -> None:
        """Write a round's result and open the next round, which after the last one is the final evaluation.

        Args:
            key: The round's attempt.
            fence: The number that this process got when it started or resumed the run.
            new_version: The round's version.
            metrics: The sum and the count of each metric, by version and name.
            resume_data: What later rounds need if the run is resumed.
            spent: The round's privacy cost, if it has one.
            clip_norm: The next round's clipping bound, if it is adaptive.
            facts: Additional fields for the event that announces the version.
            trains: False if the round only measured.

        Raises:
            Conflict: The run was stopped, or another process has taken over. Nothing is written.
        """
        with self._db.write() as transaction:
            recipe = _check_fence(transaction, key.run, fence)
            _close_round(transaction, key, resume_data, kind="train" if trains else "evaluate")

            base_version = (version.c.run == key.run, version.c.n == key.round - 1)
            row = {
                "run": key.run,
                "n": key.round,
                "sha256": new_version.sha256,
                "bytes": new_version.bytes,
                "parent": transaction.scalar(select(version.c.sha256).where(*base_version)),
                "optimizer": new_version.optimizer,
                "contributors": list(new_version.contributors),
            }
            add_version(transaction, row)
            add_metrics(transaction, key.run, _measured_metrics(metrics), new_version.contributors)
            if spent is not None:
                spend(transaction, key, spent)
            version_facts = {
                "version": key.round,
                "sha256": new_version.sha256,
                "contributors": len(new_version.contributors),
            }
            transaction.append_event("model", key.run, **version_facts, **facts)

            kind = "train" if key.round < recipe.total_rounds else "evaluate"
            _open_round(transaction, key.run, key.round + 1, kind, clip_norm)

    def shorten_run(self, key: Key, fence: int, recipe: Recipe, why: str) -> None:
        """Give a run fewer rounds from this round on."""
        with self._db.write() as transaction:
            _check_fence(transaction, key.run, fence)
            shorten_run(transaction, key.run, key.round, recipe, why, by="simulation")

    def finish(
        self,
        key: Key,
        fence: int,
        metrics: Totals,
        early_end_reason: str = "",
        sites: tuple[str, ...] = (),
        client_metrics: Mapping[str, Sequence[float | None]] | None = None,
    ) -> None:
        """Write the final version's evaluation, and end the run.

        `client_metrics` is as in `RoundView`.
        """
        with self._db.write() as transaction:
            recipe = _check_fence(transaction, key.run, fence)
            record = {"client_metrics": client_metrics} if client_metrics else {}
            _close_round(transaction, key, record, kind="evaluate")
            measured = _measured_metrics({key.round - 1: metrics})
            add_metrics(transaction, key.run, measured, sites, as_totals=recipe.totals)
            end_run(transaction, key.run, "finished", early_end_reason, by="simulation")

    def interrupt(self, run_id: str, fence: int, what: str, *, by: str) -> None:
        """Record why the simulation was interrupted; has no effect if another process has taken over."""
        with self._db.write() as transaction:
            description = transaction.scalar(select(run.c.simulation).where(run.c.id == run_id)) or {}
            if description.get("in_comparison"):
                why = Why.COMPARISON_INTERRUPTED(what=what)
            else:
                why = Why.INTERRUPTED(what=what, run=run_id)

            interruption = {"held_by": by, "held_why": why, "reason_data": why.data}
            if transaction.execute(_update_own_run(run_id, fence).values(**interruption)).rowcount:
                transaction.append_event("run", run_id, state="paused", by=by, **reason_fields(why))

    def mark_abandoned(self, run_id: str) -> bool:
        """Mark a run as interrupted after its process died, and return whether it has ended and can't be resumed."""
        query = select(run.c.state, run.c.fence, run.c.created_by, run.c.held_by)
        with self._db.read() as connection:
            row = connection.execute(query.where(run.c.id == run_id, run.c.simulation.is_not(None))).first()
        if row is None:
            return False
        if row.state == "running" and row.held_by is None:
            self.interrupt(run_id, row.fence, Why.KILLED(), by=row.created_by or "simulator")
        return row.state != "running"

    def fail(self, run_id: str, fence: int, why: str) -> None:
        """End a run that can't continue; has no effect if another process has taken over."""
        with self._db.write() as transaction:
            if transaction.execute(_update_own_run(run_id, fence).values(state="failed")).rowcount:
                end_run(transaction, run_id, "failed", why, by="simulation")

    def still_referenced(self, blobs: Collection[str], run_id: str, n: int) -> set[str]:
        """Return those of version n's blobs that are still needed: by current or earlier aliases, or other versions."""
        aliases = select(alias.c.n).where(alias.c.run == run_id, alias.c.version == n)
        is_other_version = ~and_(version.c.run == run_id, version.c.n == n)
        with self._db.read() as connection:
            if connection.scalar(aliases.limit(1)) is not None:
                return set(blobs)
            referenced: set[str] = set()
            for column in (version.c.sha256, version.c.optimizer):
                referenced |= set(connection.scalars(select(column).where(column.in_(blobs), is_other_version)))
        return referenced


def _read_state(connection: Connection | Transaction, run_id: str) -> SimulationState:
    """Read what a process needs to continue a simulated run. Raises NotFound for an unknown or a real run."""
    row = connection.execute(select(run).where(run.c.id == run_id, run.c.simulation.is_not(None))).mappings().first()
    if row is None:
        raise NotFound(f"no simulated run {run_id!r}")

    newest_query = select(version).where(version.c.run == run_id).order_by(version.c.n.desc()).limit(1)
    newest = connection.execute(newest_query).one()

    # A round's column `simulation` has its resume data. The run's column of that name has the description.
    committed_rounds = (
        select(version.c.contributors, round_.c.simulation)
        .join(round_, and_(version.c.run == round_.c.run, version.c.n == round_.c.n))
        .where(round_.c.run == run_id)
        .order_by(round_.c.n)
    )
    rounds = connection.execute(committed_rounds).all()
    next_round = (round_.c.run == run_id, round_.c.n == newest.n + 1)
    next_clip_norm = connection.scalar(select(round_.c.clip_norm).where(*next_round))

    return SimulationState(
        fence=row["fence"],
        recipe=Recipe.model_validate(row["recipe"]),
        provenance=Provenance.model_validate(row["provenance"]) if row["provenance"] else None,
        description=row["simulation"],
        newest=StoredVersion(
            sha256=newest.sha256, bytes=newest.bytes, optimizer=newest.optimizer, contributors=newest.contributors
        ),
        rounds=tuple((tuple(contributors), resume_data) for contributors, resume_data in rounds),
        clip_norm=next_clip_norm,
    )


def _newest_version_query(run_id: str) -> Any:
    return select(version.c.n).where(version.c.run == run_id).order_by(version.c.n.desc()).limit(1)


def _update_own_run(run_id: str, fence: int) -> Update:
    """Return an update of a run's row that has no effect if the run has ended or another process has taken over."""
    return update(run).where(run.c.id == run_id, run.c.state == "running", run.c.fence == fence)


def _check_fence(transaction: Transaction, run_id: str, fence: int) -> Recipe:
    """Return the recipe of a run that this process still simulates, and lock its row. Otherwise raise Conflict."""
    if transaction.execute(_update_own_run(run_id, fence).values(fence=fence)).rowcount:
        return Recipe.model_validate(transaction.scalar(select(run.c.recipe).where(run.c.id == run_id)))
    row = transaction.execute(select(run.c.state, run.c.reason).where(run.c.id == run_id)).one()
    if row.state != "running":
        raise Conflict(f"{run_id} has ended in the meantime: {row.reason or row.state}")
    raise Conflict(f"another process has continued {run_id}")


def _open_round(transaction: Transaction, run_id: str, n: int, kind: str, clip_norm: float | None) -> None:
    """Open round n with its only attempt, which has no selection and starts by collecting."""
    transaction.execute(
        insert(round_).values(run=run_id, n=n, kind=kind, attempt=1, opened_at=transaction.now, clip_norm=clip_norm)
    )
    opened = {"run": run_id, "round": n, "n": 1, "opened_at": transaction.now, "state_at": transaction.now}
    transaction.execute(insert(attempt).values(**opened, state=State.COLLECTING))
    transaction.append_event("phase", run_id, round=n, attempt=1, state=State.COLLECTING)


def _close_round(transaction: Transaction, key: Key, resume_data: Mapping[str, Any], **values: Any) -> None:
    """Commit a round's attempt and close the round. `values` are further columns of the round."""
    this_attempt = (attempt.c.run == key.run, attempt.c.round == key.round)
    ended = {"state": State.COMMITTED, "closed_at": transaction.now, "state_at": transaction.now}
    transaction.execute(update(attempt).where(*this_attempt).values(**ended))
    this_round = (round_.c.run == key.run, round_.c.n == key.round)
    transaction.execute(
        update(round_).where(*this_round).values(closed_at=transaction.now, simulation=dict(resume_data), **values)
    )
    transaction.append_event("phase", key.run, round=key.round, attempt=1, state=State.COMMITTED)


def _measured_metrics(metrics: Mapping[int, Totals]) -> dict[int, dict[str, tuple[float, float]]]:
    """Return only the metrics that have examples behind them, by version."""
    return {n: _with_examples(totals) for n, totals in metrics.items()}


def _with_examples(totals: Totals) -> dict[str, tuple[float, float]]:
    return {name: (total, count) for name, (total, count) in totals.items() if count}
