"""Continues a run that has ended, from its last version. Its history, server state and privacy ledger stay."""

from __future__ import annotations

from sqlalchemy import delete, func, select, update

from murmur.protocol.errors import Conflict
from murmur.protocol.reasons import Why, stored
from murmur.protocol.recipe import Recipe
from murmur.protocol.views import OVER

from .access.audit import note
from .runs import open_attempt
from .sql.database import Database, Transaction
from .tables import attempt, event, manifest, round_, run, version
from .tallies import take_back

STOPPED_EARLY = "the recipe's [stop] ended this run early"


class Reopening:
    def __init__(self, db: Database) -> None:
        self._db = db

    def reopen(self, run_id: str, recipe: Recipe, *, by: str) -> None:
        """Open a new attempt at an ended run's last round; earlier ones no longer count against `cohort.attempts`.

        recipe: the run's, perhaps with more rounds. Raises Conflict if the run can't continue.
        """
        with self._db.write() as t:
            row = t.execute(select(run).where(run.c.id == run_id)).one()
            if row.state == "running":  # someone else was faster
                raise Conflict("the run is running")
            last = t.execute(select(round_).where(round_.c.run == run_id).order_by(round_.c.n.desc()).limit(1)).one()
            base = (version.c.run == run_id, version.c.n == last.n - 1)
            if t.scalar(select(version.c.deleted_at).where(*base)) is not None:
                raise Conflict(Why.FILE_DELETED(version=f"{run_id}@{last.n - 1}"))
            take_back(t, run_id)
            facts = {"rounds": str(recipe.rounds)}
            if recipe.rounds > row.recipe["rounds"] and last.n and last.kind == "evaluate":
                if last.n <= row.recipe["rounds"]:
                    raise no_more_rounds(STOPPED_EARLY, run_id, last.n - 1)
                facts |= _train_instead(t, run_id, last.n)
            values = {"state": "running", "finished_at": None, "held_by": None, "held_why": "", **stored("")}
            t.execute(
                update(run).where(run.c.id == run_id).values(recipe=row.recipe | {"rounds": recipe.rounds}, **values)
            )
            t.execute(update(round_).where(round_.c.run == run_id, round_.c.n == last.n).values(closed_at=None))
            t.execute(update(attempt).where(attempt.c.run == run_id, attempt.c.round == last.n).values(excused=True))
            _mark_end_as_passed(t, run_id, last.n - 1)
            t.append("run", run_id, state="running", by=by, rounds=recipe.rounds)
            open_attempt(t, run_id, last.n, last.attempt + 1)
            note(t, "run resumed", run_id, by=by, **facts)

    def finished_versions(self, run_id: str) -> list[int]:
        """The versions with which a run had finished before it got more rounds, newest first."""
        ends = select(event.c.data).where(event.c.run == run_id, event.c.kind == "run").order_by(event.c.id.desc())
        with self._db.read() as c:
            return [data["version"] for data in c.scalars(ends) if data.get("as") == "finished" and "version" in data]


def no_more_rounds(cause: str, run_id: str, n: int) -> Conflict:
    """The refusal for a run that can't get more rounds; n is its last version."""
    return Conflict(
        f"{cause}, so the run can't get more rounds. Start a new run from its last version: "
        f"murmur run start RECIPE --init {run_id}@{n}"
    )


def _mark_end_as_passed(t: Transaction, run_id: str, n: int) -> None:
    """Change the event of the run's end, because programs that read its events from the start stop there.

    n: the run's last version.
    """
    for id, data in t.execute(
        select(event.c.id, event.c.data).where(event.c.run == run_id, event.c.kind == "run")
    ).all():
        if data["state"] in OVER:
            passed = {"state": "ended", "as": data["state"], "version": n}
            t.execute(update(event).where(event.c.id == id).values(data=data | passed))


def _train_instead(t: Transaction, run_id: str, n: int) -> dict[str, str]:
    """Turn the final evaluation into a training round; returns the hash of its manifest, for the audit log.

    Its metrics stay. Its sum had no updates, so the threshold is cleared: it does not bind the next cohort.
    """
    t.execute(update(round_).where(round_.c.run == run_id, round_.c.n == n).values(kind="train"))
    attempts = update(attempt).where(attempt.c.run == run_id, attempt.c.round == n)
    t.execute(attempts.where(attempt.c.state == "committed").values(state="failed", **stored(Why.MORE_ROUNDS())))
    t.execute(attempts.values(threshold=0))
    phases = (event.c.run == run_id, event.c.kind == "phase", event.c.data["round"].as_integer() == n)
    for id, data in t.execute(select(event.c.id, event.c.data).where(*phases)).all():
        t.execute(update(event).where(event.c.id == id).values(data=data | {"final": True}))
    replaced = (manifest.c.run == run_id, manifest.c.round == n)
    sha256 = t.scalar(select(func.max(manifest.c.sha256)).where(*replaced))
    t.execute(delete(manifest).where(*replaced))
    return {"manifest": sha256} if sha256 else {}
