"""Simulated runs: stored like real ones by the simulating process, with the data needed to resume them.

The conductor ignores them. Each process that starts or resumes a run gets its next fence, and every write checks that
the fence is still the newest. So if two processes simulate one run, only the later one can write.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from sqlalchemy import Connection, and_, insert, select, update

from murmur.protocol.errors import Conflict, NotFound
from murmur.protocol.metrics import Totals
from murmur.protocol.reasons import Why, stored
from murmur.protocol.recipe import Recipe

from ..core.rounds import State
from .attempts import Key
from .privacy import Spent, spend
from .results import add_metrics, add_version
from .runs import end_run, start_run
from .sql.database import Database, Transaction
from .tables import alias, attempt, round_, run, version


@dataclass(frozen=True, kw_only=True, slots=True)
class Made:
    """A version: the blobs of its model and, if any, of the server's state."""

    sha256: str
    bytes: int
    optimizer: str | None
    contributors: Sequence[str]


@dataclass(frozen=True, kw_only=True, slots=True)
class Simulated:
    """The state of a simulated run. rounds: of each committed one, its clients and additional data, in order.

    clip_norm: the bound for the next round's updates, if it is adaptive.
    """

    fence: int
    recipe: Recipe
    about: dict[str, Any]
    newest: Made
    rounds: tuple[tuple[tuple[str, ...], dict[str, Any]], ...]
    clip_norm: float | None


class Simulations:
    def __init__(self, db: Database) -> None:
        self._db = db

    def start(self, run_id: str, recipe: Recipe, about: Mapping[str, Any], first: Made, *, by: str) -> int:
        """Create a run with its version 0 and its first round; returns its fence."""
        with self._db.write() as t:
            start_run(t, run_id, recipe, sha256=first.sha256, size=first.bytes, by=by)
            t.execute(update(run).where(run.c.id == run_id).values(simulation=dict(about), fence=1))
            _open(t, run_id, 1, "train", None)
        return 1

    def resume(self, run_id: str, *, by: str) -> Simulated:
        """Take over a run; raises NotFound, and Conflict if it has ended or is not a simulation."""
        fits = (run.c.id == run_id, run.c.state == "running", run.c.simulation.is_not(None))
        with self._db.write() as t:
            row = t.execute(select(run.c.state, run.c.simulation).where(run.c.id == run_id)).first()
            if row is None:
                raise NotFound(Why.NO_RUN(run=run_id))
            if row.simulation is None:
                raise Conflict(f"{run_id} is not a simulation: the coordinator continues it")
            values = {"fence": run.c.fence + 1, "held_by": None, "held_why": "", "reason_data": None}
            if not t.execute(update(run).where(*fits).values(**values)).rowcount:
                raise Conflict(f"{run_id} is {row.state} and cannot be resumed")
            t.append("run", run_id, state="running", by=by)
            return _find(t, run_id)

    def find(self, run_id: str) -> Simulated:
        """The state of a simulated run; raises NotFound."""
        with self._db.read() as c:
            return _find(c, run_id)

    def unfinished(self, command: str) -> list[tuple[str, int]]:
        """Unfinished runs of this command, with their number of completed rounds; newest first."""
        query = select(run.c.id, run.c.simulation).where(run.c.state == "running", run.c.simulation.is_not(None))
        with self._db.read() as c:
            rows = c.execute(query.order_by(run.c.created_at.desc())).all()
            found = [name for name, about in rows if about.get("command") == command]
            newest = {name: c.scalar(_newest(name)) or 0 for name in found}
        return list(newest.items())

    def commit(
        self,
        key: Key,
        fence: int,
        made: Made,
        metrics: Mapping[int, Totals],
        kept: Mapping[str, Any],
        *,
        spent: Spent | None = None,
        clip_norm: float | None = None,
        facts: Mapping[str, Any],
    ) -> None:
        """Write a round's result and open the next one.

        metrics: by version. kept: data for the next rounds. Raises Conflict, with nothing written, if the run was
        stopped or another process has taken over.
        """
        with self._db.write() as t:
            recipe = _check(t, key.run, fence)
            _close(t, key, kept)
            parent = t.scalar(select(version.c.sha256).where(version.c.run == key.run, version.c.n == key.round - 1))
            row = {"run": key.run, "n": key.round, "sha256": made.sha256, "bytes": made.bytes, "parent": parent}
            row |= {"optimizer": made.optimizer, "contributors": list(made.contributors)}
            add_version(t, row)
            add_metrics(t, key.run, _counted(metrics), made.contributors)
            if spent is not None:
                spend(t, key, spent)
            said = {"version": key.round, "sha256": made.sha256, "contributors": len(made.contributors)}
            t.append("model", key.run, **said, **facts)
            kind = "train" if key.round < recipe.rounds else "evaluate"
            _open(t, key.run, key.round + 1, kind, clip_norm)

    def finish(self, key: Key, fence: int, metrics: Totals, why: str = "", sites: tuple[str, ...] = ()) -> None:
        """Write the final version's evaluation, and end the run. why: the reason for ending before the last round."""
        with self._db.write() as t:
            _check(t, key.run, fence)
            _close(t, key, {}, kind="evaluate")
            add_metrics(t, key.run, _counted({key.round - 1: metrics}), sites)
            end_run(t, key.run, "finished", why, by="simulation")

    def interrupt(self, run_id: str, fence: int, what: str, *, by: str) -> None:
        """Record why the simulation was interrupted; has no effect if another process has taken over."""
        why = Why.INTERRUPTED(what=what, run=run_id)
        fits = (run.c.id == run_id, run.c.state == "running", run.c.fence == fence)
        with self._db.write() as t:
            if t.execute(update(run).where(*fits).values(held_by=by, held_why=why, reason_data=why.data)).rowcount:
                t.append("run", run_id, state="paused", by=by, **stored(why))

    def left(self, run_id: str) -> bool:
        """Mark a run as interrupted after its process died; returns whether it has ended and can't be resumed."""
        query = select(run.c.state, run.c.fence, run.c.created_by, run.c.held_by)
        with self._db.read() as c:
            row = c.execute(query.where(run.c.id == run_id, run.c.simulation.is_not(None))).first()
        if row is not None and row.state == "running" and row.held_by is None:
            self.interrupt(run_id, row.fence, Why.KILLED(), by=row.created_by or "simulator")
        return row is not None and row.state != "running"

    def fail(self, run_id: str, fence: int, why: str) -> None:
        """End a run that can't continue; has no effect if another process has taken over."""
        fits = (run.c.id == run_id, run.c.state == "running", run.c.fence == fence)
        with self._db.write() as t:
            if t.execute(update(run).where(*fits).values(state="failed")).rowcount:
                end_run(t, run_id, "failed", why, by="simulation")

    def named(self, blobs: Collection[str], run_id: str, n: int) -> set[str]:
        """Those of a version's blobs that are still needed: by current or earlier aliases, or by other rows."""
        others = ~and_(version.c.run == run_id, version.c.n == n)
        with self._db.read() as c:
            if c.scalar(select(alias.c.n).where(alias.c.run == run_id, alias.c.version == n).limit(1)) is not None:
                return set(blobs)
            found: set[str] = set()
            for column in (version.c.sha256, version.c.optimizer):
                found |= set(c.scalars(select(column).where(column.in_(blobs), others)))
        return found


def _find(c: Connection | Transaction, run_id: str) -> Simulated:
    row = c.execute(select(run).where(run.c.id == run_id, run.c.simulation.is_not(None))).mappings().first()
    if row is None:
        raise NotFound(f"no simulated run {run_id!r}")
    newest = c.execute(
        select(version).where(version.c.run == run_id).order_by(version.c.n.desc()).limit(1)
    ).mappings().one()  # fmt: skip
    same = and_(version.c.run == round_.c.run, version.c.n == round_.c.n)
    done = select(version.c.contributors, round_.c.simulation).join(round_, same)
    rounds = c.execute(done.where(round_.c.run == run_id).order_by(round_.c.n)).all()
    bound = select(round_.c.clip_norm).where(round_.c.run == run_id, round_.c.n == newest["n"] + 1)
    clip_norm = c.scalar(bound)
    made = Made(**{name: newest[name] for name in ("sha256", "bytes", "optimizer", "contributors")})
    return Simulated(
        fence=row["fence"],
        recipe=Recipe.model_validate(row["recipe"]),
        about=row["simulation"],
        newest=made,
        rounds=tuple((tuple(who), kept) for who, kept in rounds),
        clip_norm=clip_norm,
    )


def _newest(run_id: str) -> Any:
    return select(version.c.n).where(version.c.run == run_id).order_by(version.c.n.desc()).limit(1)


def _check(t: Transaction, run_id: str, fence: int) -> Recipe:
    """The recipe of a run that this process still simulates; locks its row until the transaction ends."""
    fits = (run.c.id == run_id, run.c.state == "running", run.c.fence == fence)
    if t.execute(update(run).where(*fits).values(fence=fence)).rowcount:
        return Recipe.model_validate(t.scalar(select(run.c.recipe).where(run.c.id == run_id)))
    row = t.execute(select(run.c.state, run.c.reason).where(run.c.id == run_id)).one()
    if row.state != "running":
        raise Conflict(f"{run_id} has ended in the meantime: {row.reason or row.state}")
    raise Conflict(f"another process has continued {run_id}")


def _open(t: Transaction, run_id: str, n: int, kind: str, clip_norm: float | None) -> None:
    t.execute(insert(round_).values(run=run_id, n=n, kind=kind, attempt=1, opened_at=t.now, clip_norm=clip_norm))
    opened = {"run": run_id, "round": n, "n": 1, "opened_at": t.now, "state_at": t.now}
    t.execute(insert(attempt).values(**opened, state=State.COLLECTING))
    t.append("phase", run_id, round=n, attempt=1, state=State.COLLECTING)


def _close(t: Transaction, key: Key, kept: Mapping[str, Any], **values: Any) -> None:
    mine = (attempt.c.run == key.run, attempt.c.round == key.round)
    ended = {"state": State.COMMITTED, "closed_at": t.now, "state_at": t.now}
    t.execute(update(attempt).where(*mine).values(**ended))
    fits = (round_.c.run == key.run, round_.c.n == key.round)
    t.execute(update(round_).where(*fits).values(closed_at=t.now, simulation=dict(kept), **values))
    t.append("phase", key.run, round=key.round, attempt=1, state=State.COMMITTED)


def _counted(metrics: Mapping[int, Totals]) -> dict[int, dict[str, tuple[float, float]]]:
    """The metrics that have examples behind them."""
    return {n: {name: (total, count) for name, (total, count) in sums.items() if count} for n, sums in metrics.items()}
