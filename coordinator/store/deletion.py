"""Deleting runs and model files, by hand or by rule. Rows stay: budgets, manifests and the audit log need them.

Versions are only marked as deleted here. The leader then removes their files, if nothing else needs them.
"""

from typing import assert_never

from sqlalchemy import ColumnElement, Connection, and_, delete, func, insert, select, tuple_, update

from murmur.protocol.errors import Conflict, NotFound
from murmur.protocol.reasons import Why
from murmur.protocol.run_kinds import DeletedVersions
from murmur.protocol.views.registry import Retention

from . import tables
from .access.audit import append_audit_entry
from .registry import rollback_targets
from .sql.database import Database, Transaction
from .stored_kinds import stored_run_kind
from .tables import alias, result, retention, run, version

NEEDED_VERSIONS = 3  # number of the newest versions that a running run still needs
BATCH_RUNS = 500  # runs whose files a rule deletes in one transaction
ALL = "*"  # in the audit log, the subject of the rule for all models


class Deletion:
    """Deletes runs and the files of versions, and stores the retention rules."""

    def __init__(self, db: Database) -> None:
        self._db = db

    def prune(self, run_id: str, *, every: int, by: str) -> tuple[int, int]:
        """Mark most of a run's versions as deleted, and return their number and bytes.

        These stay: every `every`th version (0: none of them), the first and the newest ones, the best ones, and all
        that an alias points or pointed to.

        Raises:
            NotFound: There is no such run.
        """
        with self._db.write() as transaction:
            if transaction.scalar(select(run.c.id).where(run.c.id == run_id)) is None:
                raise NotFound(Why.NO_RUN(run=run_id))
            return _mark_deleted(transaction, run_id, version.c.run == run_id, *_prunable(every), by=by)

    def rules(self) -> list[Retention]:
        """Return the retention rules, the one for all models first."""
        with self._db.read() as connection:
            rows = connection.execute(select(retention).order_by(retention.c.model))
            return [Retention(model=row.model or None, every=row.every, days=row.days) for row in rows]

    def set_rule(self, rule: Retention, *, by: str) -> None:
        """Add a rule, or replace that of its model. Raises NotFound for a model without runs, which may be a typo."""
        with self._db.write() as transaction:
            _require_model(transaction, rule)
            transaction.execute(delete(retention).where(retention.c.model == (rule.model or "")))
            transaction.execute(insert(retention).values(model=rule.model or "", every=rule.every, days=rule.days))
            append_audit_entry(
                transaction,
                "retention rule set",
                rule.model or ALL,
                by=by,
                every=str(rule.every),
                days=f"{rule.days:g}",
            )

    def remove_rule(self, model: str | None, *, by: str) -> None:
        """Remove a model's rule, or the one for all models. Raises NotFound."""
        with self._db.write() as transaction:
            if not transaction.execute(delete(retention).where(retention.c.model == (model or ""))).rowcount:
                raise NotFound(Why.NO_RETENTION_RULE())
            append_audit_entry(transaction, "retention rule removed", model or ALL, by=by)

    def due(self, rule: Retention) -> tuple[int, int]:
        """Return the number and bytes of the files that a rule would delete now. Raises NotFound like `set_rule`."""
        with self._db.read() as connection:
            _require_model(connection, rule)
            count, size = connection.execute(_COUNT_AND_BYTES.where(*_due_under(rule, self._db.clock()))).one()
        return count, int(size)

    def apply_rules(self) -> None:
        """Mark the versions that the retention rules don't keep as deleted."""
        for rule in self.rules():
            subject = rule.model or ALL
            # An admin may change the rule between these transactions, and then it must delete nothing more.
            same_rule = select(retention).filter_by(model=rule.model or "", every=rule.every, days=rule.days)
            is_due = [same_rule.exists(), *_due_under(rule, self._db.clock())]
            with self._db.read() as connection:
                run_ids = connection.scalars(select(version.c.run).distinct().where(*_DELETABLE, *is_due)).all()

            for start in range(0, len(run_ids), BATCH_RUNS):
                in_batch = version.c.run.in_(run_ids[start : start + BATCH_RUNS])
                with self._db.write() as transaction:
                    _mark_deleted(transaction, subject, in_batch, *is_due, by="coordinator")

    def expire_states(self, age_s: float) -> set[str]:
        """Unlink a batch of server states from versions that were superseded at least `age_s` ago.

        A server state is the blob in a version's column `optimizer`. Runs continue only from their newest version.
        The state of version 0 stays, because a new run may have the same.

        Returns:
            The blobs of these states that no version references any more, and that the caller may delete.
        """
        is_successor = (_later.c.run == version.c.run, _later.c.n == version.c.n + 1)
        replaced = select(_later.c.n).where(*is_successor, _later.c.created_at <= self._db.clock() - age_s).exists()
        query = (
            select(version.c.run, version.c.n, version.c.optimizer)
            .join_from(version, run)
            .where(version.c.optimizer.is_not(None), version.c.n > 0, run.c.simulation.is_(None), replaced)
            .limit(4 * BATCH_RUNS)
        )
        with self._db.read() as connection:
            rows = connection.execute(query).all()
        states = {row.optimizer for row in rows}
        if not states:
            return states

        with self._db.write() as transaction:
            expired = tuple_(version.c.run, version.c.n).in_([(row.run, row.n) for row in rows])
            transaction.execute(update(version).where(expired).values(optimizer=None))
            for column in (version.c.optimizer, version.c.sha256):
                still_referenced = transaction.execute(select(column).where(column.in_(states))).scalars()
                states -= set(still_referenced)
        return states

    def only_admins_delete(self, run_id: str) -> bool:
        """Return whether a run is from before owners could delete their runs."""
        with self._db.read() as connection:
            return bool(connection.scalar(select(run.c.admins_delete).where(run.c.id == run_id)))

    def delete_version(self, run_id: str, n: int, *, by: str) -> None:
        """Mark one version as deleted, unless it already is.

        Raises:
            NotFound: There is no such version.
            Conflict: Its running run still needs it, or an alias points or pointed to it.
        """
        with self._db.write() as transaction:
            if why := _why_version_stays(transaction, run_id, n):
                raise Conflict(why)
            _mark_deleted(transaction, f"{run_id}@{n}", version.c.run == run_id, version.c.n == n, by=by)

    def why_version_stays(self, run_id: str, n: int) -> str:
        """Return why `delete_version` would refuse; "" if it wouldn't. Raises NotFound."""
        with self._db.read() as connection:
            return _why_version_stays(connection, run_id, n)

    def delete(self, run_id: str, *, by: str, force: bool = False) -> None:
        """Remove an ended run from all lists, and mark its versions as deleted.

        Raises:
            NotFound: There is no such run, or it is already deleted.
            Conflict: It is running or paused, or an alias points to one of its versions. Or one could roll back to
                them, unless that is `force`d.
        """
        with self._db.write() as transaction:
            row = transaction.execute(select(run.c.state, run.c.deleted_at).where(run.c.id == run_id)).first()
            if row is None or row.deleted_at is not None:
                raise NotFound(Why.NO_RUN(run=run_id))
            if row.state == "running":  # a paused run has this state, too
                raise Conflict("the run has not ended: stop it first")
            if name := _alias_pointing_to(transaction, run_id):
                raise Conflict(f"the alias {name} points to a version of this run: move or remove it first")
            if not force and (targets := rollback_targets(transaction, run_id)):
                raise Conflict(
                    f"a rollback could return to {', '.join(targets)}, and would skip that after the deletion: to "
                    "delete the run anyway, add --force"
                )

            assignments = select(tables.assignment.c.id).where(tables.assignment.c.run == run_id)
            transaction.execute(delete(tables.site_error).where(tables.site_error.c.assignment.in_(assignments)))
            transaction.execute(delete(tables.script_output).where(tables.script_output.c.run == run_id))

            transaction.execute(delete(tables.preparation).where(tables.preparation.c.run == run_id))

            with_file = (version.c.run == run_id, version.c.deleted_at.is_(None))
            transaction.execute(update(version).where(*with_file).values(deleted_at=transaction.now))
            transaction.execute(update(run).where(run.c.id == run_id).values(deleted_at=transaction.now))
            transaction.append_event("run", run_id, state="deleted", by=by)
            append_audit_entry(transaction, "run deleted", run_id, by=by)

    def deleted_intermediate_blobs(self, run_id: str) -> set[str]:
        """Return the blobs of a run that `delete_intermediate_versions` has marked as deleted, except version 0."""
        with self._db.read() as connection:
            recipe = connection.scalar(select(run.c.recipe).where(run.c.id == run_id)) or {}
            if stored_run_kind(recipe).rules.deleted_versions is DeletedVersions.NONE:
                return set()
            query = select(version.c.sha256, version.c.optimizer).where(version.c.run == run_id, version.c.n > 0)
            rows = connection.execute(query.where(version.c.deleted_at.is_not(None)))
            return {blob for row in rows for blob in row if blob}


def delete_intermediate_versions(transaction: Transaction, run_id: str) -> None:
    """Delete the versions and server states of an ended run that contain sums which its result suppresses.

    The run's kind decides which these are: none, all, or all except version 0 and a finished run's last version, which
    holds its result. They are marked as deleted here, and their files are removed later.
    """
    ended_run = transaction.execute(select(run.c.state, run.c.recipe).where(run.c.id == run_id)).one()
    deleted_versions = stored_run_kind(ended_run.recipe).rules.deleted_versions
    match deleted_versions:
        case DeletedVersions.NONE:
            pass
        case DeletedVersions.INTERMEDIATE:
            newest = transaction.scalar(select(func.max(version.c.n)).where(version.c.run == run_id))
            kept_versions = (0, newest) if ended_run.state == "finished" else (0,)
            _mark_deleted(
                transaction, run_id, version.c.run == run_id, version.c.n.not_in(kept_versions), by="coordinator"
            )
        case DeletedVersions.ALL:
            _mark_deleted(transaction, run_id, version.c.run == run_id, by="coordinator")
        case _:
            assert_never(deleted_versions)


_later = version.alias("later")
_IS_OLD = select(_later.c.n).where(_later.c.run == version.c.run, _later.c.n >= version.c.n + NEEDED_VERSIONS).exists()
_DELETABLE = (  # the version has its file, and no alias points or ever pointed to it
    version.c.deleted_at.is_(None),
    tuple_(version.c.run, version.c.n).not_in(select(alias.c.run, alias.c.version)),
)
_COUNT_AND_BYTES = select(func.count(), func.coalesce(func.sum(version.c.bytes), 0)).where(*_DELETABLE)


def _why_version_stays(connection: Connection | Transaction, run_id: str, n: int) -> str:
    columns = (run.c.state, version.c.deleted_at, _IS_OLD.label("is_old"), and_(*_DELETABLE).label("is_deletable"))
    query = select(*columns).join_from(version, run).where(version.c.run == run_id, version.c.n == n)
    row = connection.execute(query).first()
    if row is None:
        raise NotFound(Why.NO_VERSION(n=n, run=run_id))
    if row.state == "running" and not row.is_old:
        return Why.VERSION_NEEDED()
    return Why.VERSION_ALIASED() if row.deleted_at is None and not row.is_deletable else ""


def _require_model(connection: Connection | Transaction, rule: Retention) -> None:
    if rule.model and connection.scalar(select(run.c.id).where(run.c.name == rule.model).limit(1)) is None:
        raise NotFound(Why.NO_MODEL(model=rule.model))


def _alias_pointing_to(transaction: Transaction, run_id: str) -> str | None:
    """Return the name of an alias that currently points to a version of the run, or None."""
    later = alias.alias("later")
    newest_move = select(func.max(later.c.n)).where(later.c.model == alias.c.model, later.c.alias == alias.c.alias)
    moves_to_run = select(alias.c.alias).where(alias.c.run == run_id, alias.c.action != "removed")
    return transaction.scalar(moves_to_run.where(alias.c.n == newest_move.scalar_subquery()).limit(1))


def _prunable(every: int) -> list[ColumnElement[bool]]:
    """Return the conditions for versions that are not their run's first, newest or best, nor a multiple of `every`."""
    between_kept_versions = version.c.n % every != 0 if every else version.c.n > 0
    best = select(result.c.name).where(result.c.run == version.c.run, result.c.best_version == version.c.n)
    return [between_kept_versions, _IS_OLD, ~best.exists()]


def _due_under(rule: Retention, now: float) -> list[ColumnElement[bool]]:
    """Return the conditions for the versions whose files a rule deletes.

    The rule for all models applies to those without their own. Simulations are exempt, because they keep only two.
    """
    under_rule = run.c.name == rule.model if rule.model else run.c.name.not_in(select(retention.c.model))
    real_run = select(run.c.id).where(run.c.id == version.c.run, under_rule, run.c.simulation.is_(None))
    old_enough = version.c.created_at <= now - rule.days * 86_400
    return [old_enough, *_prunable(rule.every), real_run.exists()]


def _mark_deleted(transaction: Transaction, subject: str, *conditions: ColumnElement[bool], by: str) -> tuple[int, int]:
    """Mark matching versions as deleted unless an alias points or pointed to them; return their number and bytes."""
    count, size = transaction.execute(_COUNT_AND_BYTES.where(*conditions)).one()
    if count:
        transaction.execute(update(version).where(*_DELETABLE, *conditions).values(deleted_at=transaction.now))
        append_audit_entry(transaction, "model files deleted", subject, by=by, versions=str(count))
    return count, int(size)
