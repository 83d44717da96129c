"""Deleting runs and model files, by hand or by rule. Rows stay: budgets, manifests and the audit log need them.

The files themselves are deleted by the next sweep, if nothing else needs them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, assert_never

from sqlalchemy import ColumnElement, delete, func, insert, select, tuple_, update

from murmur.protocol.errors import Conflict, NotFound
from murmur.protocol.reasons import Why
from murmur.protocol.run_kinds import DeletedVersions, RunKind
from murmur.protocol.views.registry import Retention

from .access.audit import note
from .sql.database import Database, Transaction
from .tables import alias, result, retention, run, version

NEWEST = 3  # versions that a running run still needs
BATCH = 500  # runs whose files a rule gives up in one transaction
ALL = "*"  # in the audit log, the subject of the rule for all models


class Deletion:
    def __init__(self, db: Database) -> None:
        self._db = db

    def prune(self, run_id: str, *, every: int, by: str) -> tuple[int, int]:
        """Give up the files of a run's versions; returns their number and bytes. Raises NotFound.

        These stay: every `every`th version (0: none of them), the first and the newest ones, the best ones, and all
        that an alias points or pointed to.
        """
        with self._db.write() as t:
            if t.scalar(select(run.c.id).where(run.c.id == run_id)) is None:
                raise NotFound(Why.NO_RUN(run=run_id))
            return _give_up(t, run_id, version.c.run == run_id, *_spare(every), by=by)

    def rules(self) -> list[Retention]:
        """The retention rules, the one for all models first."""
        with self._db.read() as c:
            rows = c.execute(select(retention).order_by(retention.c.model))
            return [Retention(model=row.model or None, every=row.every, days=row.days) for row in rows]

    def set_rule(self, rule: Retention, *, by: str) -> None:
        """Add a rule, or replace that of its model. Raises NotFound for a model without runs, which may be a typo."""
        with self._db.write() as t:
            if rule.model and t.scalar(select(run.c.id).where(run.c.name == rule.model).limit(1)) is None:
                raise NotFound(Why.NO_MODEL(model=rule.model))
            t.execute(delete(retention).where(retention.c.model == (rule.model or "")))
            t.execute(insert(retention).values(model=rule.model or "", every=rule.every, days=rule.days))
            note(t, "retention rule set", rule.model or ALL, by=by, every=str(rule.every), days=f"{rule.days:g}")

    def remove_rule(self, model: str | None, *, by: str) -> None:
        """Remove a model's rule, or the one for all models. Raises NotFound."""
        with self._db.write() as t:
            if not t.execute(delete(retention).where(retention.c.model == (model or ""))).rowcount:
                raise NotFound(Why.NO_RETENTION_RULE())
            note(t, "retention rule removed", model or ALL, by=by)

    def due(self, rule: Retention) -> tuple[int, int]:
        """Number and bytes of the files that a rule would delete now."""
        with self._db.read() as c:
            count, size = c.execute(_FILES.where(*_due(rule, self._db.clock()))).one()
        return count, int(size)

    def apply_rules(self) -> None:
        """Give up the files that the retention rules don't keep."""
        for rule in self.rules():
            unchanged = select(retention).filter_by(model=rule.model or "", every=rule.every, days=rule.days).exists()
            due = [unchanged, *_due(rule, self._db.clock())]
            with self._db.read() as c:
                runs = c.scalars(select(version.c.run).distinct().where(*_UNNAMED, *due)).all()
            for at in range(0, len(runs), BATCH):
                with self._db.write() as t:
                    _give_up(t, rule.model or ALL, version.c.run.in_(runs[at : at + BATCH]), *due, by="coordinator")

    def expire_states(self, age_s: float) -> set[str]:
        """Give up server states that a newer version replaced this long ago; returns those that nothing else needs.

        Runs continue only from their newest version. The first one's state stays, because a new run may have the same.
        """
        following = (_later.c.run == version.c.run, _later.c.n == version.c.n + 1)
        replaced = select(_later.c.n).where(*following, _later.c.created_at <= self._db.clock() - age_s).exists()
        query = select(version.c.run, version.c.n, version.c.optimizer).join_from(version, run)
        query = query.where(version.c.optimizer.is_not(None), version.c.n > 0, run.c.simulation.is_(None), replaced)
        with self._db.read() as c:
            rows = c.execute(query.limit(4 * BATCH)).all()
        if not (states := {row.optimizer for row in rows}):
            return states
        with self._db.write() as t:
            expired = tuple_(version.c.run, version.c.n).in_([(row.run, row.n) for row in rows])
            t.execute(update(version).where(expired).values(optimizer=None))
            for column in (version.c.optimizer, version.c.sha256):
                states -= set(t.execute(select(column).where(column.in_(states))).scalars())
        return states

    def delete_version(self, run_id: str, n: int, *, by: str) -> None:
        """Give up the file of one version. Raises NotFound, and Conflict if it is needed."""
        this = (version.c.run == run_id, version.c.n == n)
        with self._db.write() as t:
            query = select(run.c.state, version.c.deleted_at, _OLD.label("old")).join_from(version, run)
            row = t.execute(query.where(*this)).first()
            if row is None:
                raise NotFound(Why.NO_VERSION(n=n, run=run_id))
            if row.state == "running" and not row.old:
                raise Conflict(Why.VERSION_NEEDED())
            if row.deleted_at is None and not _give_up(t, f"{run_id}@{n}", *this, by=by)[0]:
                raise Conflict(Why.VERSION_ALIASED())

    def delete(self, run_id: str, *, by: str) -> None:
        """Remove an ended run from all lists and give up its files. Raises NotFound, and Conflict if it is needed."""
        with self._db.write() as t:
            row = t.execute(select(run.c.state, run.c.deleted_at).where(run.c.id == run_id)).first()
            if row is None or row.deleted_at is not None:
                raise NotFound(Why.NO_RUN(run=run_id))
            if row.state == "running":
                raise Conflict("the run has not ended: stop it first")
            later = alias.alias("later")
            last = select(func.max(later.c.n)).where(later.c.model == alias.c.model, later.c.alias == alias.c.alias)
            points = select(alias.c.alias).where(alias.c.run == run_id, alias.c.action != "removed")
            if name := t.scalar(points.where(alias.c.n == last.scalar_subquery()).limit(1)):
                raise Conflict(f"the alias {name} points to a version of this run: move or remove it first")
            kept = (version.c.run == run_id, version.c.deleted_at.is_(None))
            t.execute(update(version).where(*kept).values(deleted_at=t.now))
            t.execute(update(run).where(run.c.id == run_id).values(deleted_at=t.now))
            t.append("run", run_id, state="deleted", by=by)
            note(t, "run deleted", run_id, by=by)

    def steps_of(self, run_id: str) -> set[str]:
        """The blobs that `give_up_steps` has given up."""
        with self._db.read() as c:
            recipe = c.scalar(select(run.c.recipe).where(run.c.id == run_id)) or {}
            if stored_run_kind(recipe).rules.deleted_versions is DeletedVersions.NONE:
                return set()
            query = select(version.c.sha256, version.c.optimizer).where(version.c.run == run_id, version.c.n > 0)
            return {blob for row in c.execute(query.where(version.c.deleted_at.is_not(None))) for blob in row if blob}


def stored_run_kind(recipe: Mapping[str, Any]) -> RunKind:
    """Return the kind of a run from its stored recipe, without validating all of it."""
    return RunKind.of(recipe.get("strategy", {}).get("name", ""))


def give_up_steps(t: Transaction, run_id: str) -> None:
    """Delete the versions and server states of an ended run that contain sums which its result suppresses."""
    ended = t.execute(select(run.c.state, run.c.recipe).where(run.c.id == run_id)).one()
    deleted_versions = stored_run_kind(ended.recipe).rules.deleted_versions
    match deleted_versions:
        case DeletedVersions.NONE:
            pass
        case DeletedVersions.INTERMEDIATE:
            newest = t.scalar(select(func.max(version.c.n)).where(version.c.run == run_id))
            spared = (0, newest) if ended.state == "finished" else (0,)
            _give_up(t, run_id, version.c.run == run_id, version.c.n.not_in(spared), by="coordinator")
        case DeletedVersions.ALL:
            _give_up(t, run_id, version.c.run == run_id, by="coordinator")
        case _:
            assert_never(deleted_versions)


_later = version.alias("later")
_OLD = select(_later.c.n).where(_later.c.run == version.c.run, _later.c.n >= version.c.n + NEWEST).exists()
_UNNAMED = (
    version.c.deleted_at.is_(None),
    tuple_(version.c.run, version.c.n).not_in(select(alias.c.run, alias.c.version)),
)
_FILES = select(func.count(), func.coalesce(func.sum(version.c.bytes), 0)).where(*_UNNAMED)


def _spare(every: int) -> list[ColumnElement[bool]]:
    """Versions that are neither the first, the newest or the best of their run, nor a multiple of `every`."""
    best = select(result.c.name).where(result.c.run == version.c.run, result.c.best_version == version.c.n)
    return [version.c.n % every != 0 if every else version.c.n > 0, _OLD, ~best.exists()]


def _due(rule: Retention, now: float) -> list[ColumnElement[bool]]:
    named = run.c.name == rule.model if rule.model else run.c.name.not_in(select(retention.c.model))
    real = select(run.c.id).where(run.c.id == version.c.run, named, run.c.simulation.is_(None))  # simulations keep two
    return [version.c.created_at <= now - rule.days * 86_400, *_spare(rule.every), real.exists()]


def _give_up(t: Transaction, subject: str, *fits: ColumnElement[bool], by: str) -> tuple[int, int]:
    count, size = t.execute(_FILES.where(*fits)).one()
    if count:
        t.execute(update(version).where(*_UNNAMED, *fits).values(deleted_at=t.now))
        note(t, "model files deleted", subject, by=by, versions=str(count))
    return count, int(size)
