"""The model registry: targets and history of aliases, and the origin of versions."""

from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

from sqlalchemy import ColumnElement, Connection, RowMapping, Select, and_, func, insert, select

from murmur.protocol.encoding import canonical_json, sha256_hex
from murmur.protocol.errors import Conflict, NotFound
from murmur.protocol.reasons import Why
from murmur.protocol.views.registry import Action, AliasView, VersionRef

from .access.audit import append_audit_entry
from .attempts import BROUGHT_FIRST_MODEL, same_attempt
from .sql.database import Database, Transaction
from .sql.times import utc
from .stored_kinds import RUNS_WITHOUT_MODEL
from .tables import alias, assignment, attempt, event, manifest, run, version

_rollback_target = alias.alias("under")  # the move that a rollback would return to
_MOVES = (  # each change of an alias, with its version's hash and the target of a rollback
    select(
        alias,
        version.c.sha256,
        _rollback_target.c.run.label("under_run"),
        _rollback_target.c.version.label("under_version"),
    )
    .join(version, and_(version.c.run == alias.c.run, version.c.n == alias.c.version))
    .outerjoin(
        _rollback_target,
        and_(
            _rollback_target.c.model == alias.c.model,
            _rollback_target.c.alias == alias.c.alias,
            _rollback_target.c.n == alias.c.before,
        ),
    )
)
# An analysis that an admin has promoted is listed like a model, so that no alias is hidden.
_IS_NO_MODEL = run.c.id.in_(RUNS_WITHOUT_MODEL.except_(select(alias.c.run)))


class Origin(NamedTuple):
    """Where a version came from.

    Attributes:
        recipe: The SHA-256 of its run's recipe.
        code: The SHA-256 of the task's file; empty if unknown.
        manifest: The SHA-256 of its round's manifest; empty if it has none.
        version: The version of another run from which its run started, if any.
        creator: The client that created the run's first model; empty if none did.
    """

    recipe: str
    code: str
    manifest: str
    version: VersionRef | None
    creator: str


class Registry:
    """Models and their aliases. A model is the set of runs with one name, and each change of an alias is a move."""

    def __init__(self, db: Database) -> None:
        self._db = db

    def aliases(self, model: str | None = None) -> list[AliasView]:
        """Return the current target of each alias, ordered by model and alias. Removed aliases are left out."""
        newest_moves = (
            select(alias.c.model, alias.c.alias, func.max(alias.c.n).label("n"))
            .group_by(alias.c.model, alias.c.alias)
            .subquery()
        )
        is_newest = and_(
            newest_moves.c.model == alias.c.model, newest_moves.c.alias == alias.c.alias, newest_moves.c.n == alias.c.n
        )
        query = _MOVES.join(newest_moves, is_newest).where(alias.c.action != "removed")
        if model is not None:
            query = query.where(alias.c.model == model)
        with self._db.read() as connection:
            moves = connection.execute(query.order_by(alias.c.model, alias.c.alias)).mappings().all()
            return [_with_usable_rollback(connection, move) for move in moves]

    def rollback_targets(self, run_id: str) -> list[str]:
        with self._db.read() as connection:
            return rollback_targets(connection, run_id)

    def models(self, search: str, most: int) -> tuple[list[tuple[str, int, str]], int]:
        """List models, which are the names of trainings: those with aliases first, then those with the newest runs.

        Args:
            search: If not empty, a text that the name must contain.
            most: The maximum number of models.

        Returns:
            For each model its name, its number of runs and the id of its newest run, preferably a finished one. And
            the number of all models that match.
        """
        has_alias = run.c.name.in_(select(alias.c.model))
        newest_start = func.max(run.c.created_at)
        query = select(run.c.name, func.count().label("runs"), newest_start.label("at")).group_by(run.c.name)
        query = query.where(run.c.deleted_at.is_(None), ~_IS_NO_MODEL)
        if search:
            query = query.where(run.c.name.icontains(search, autoescape=True))

        with self._db.read() as connection:
            without_model = set(connection.scalars(select(run.c.id).where(_IS_NO_MODEL)))
            total = connection.scalar(select(func.count()).select_from(query.subquery())) or 0
            query = query.order_by(has_alias.desc(), newest_start.desc(), run.c.name).limit(most)
            rows = connection.execute(query).all()
            return [(row.name, row.runs, _newest_run(connection, row.name, without_model)) for row in rows], total

    def history(self, model: str) -> list[AliasView]:
        """Return every change of a model's aliases, newest first. Raises NotFound for an unknown model."""
        query = _MOVES.where(alias.c.model == model).order_by(alias.c.at.desc(), alias.c.n.desc())
        moves = self._read_views(query)
        if not moves:
            with self._db.read() as connection:
                if connection.scalar(select(run.c.id).where(run.c.name == model).limit(1)) is None:
                    raise NotFound(Why.NO_MODEL(model=model))
        return moves

    def promote(self, run_id: str, n: int, name: str, *, by: str) -> None:
        """Point the alias `name` of the run's model to version n, unless it already points to it.

        Raises:
            NotFound: There is no such version.
            Conflict: Its file was deleted.
        """
        query = select(run.c.name).join(version, version.c.run == run.c.id)
        with self._db.write() as transaction:
            model = transaction.scalar(query.where(version.c.run == run_id, version.c.n == n))
            if model is None:
                raise NotFound(Why.NO_VERSION(n=n, run=run_id))

            newest = _newest_move(transaction, model, name)
            rollback_move = 0  # a new or removed alias has nothing to roll back to
            if newest is not None and newest["action"] != "removed":
                if (newest["run"], newest["version"]) == (run_id, n):
                    return
                rollback_move = newest["n"]
            target = VersionRef(run=run_id, n=n)
            _append_move(transaction, model, name, newest, target, before=rollback_move, action="promoted", by=by)

    def rollback(self, model: str, name: str, *, by: str, seen: int | None = None) -> None:
        """Set an alias back to the target before its last promotion that was not undone, and whose file still exists.

        Args:
            model: The model.
            name: The alias.
            by: The user, for the logs.
            seen: The number of the newest change that the caller knows, if it is to be checked.

        Raises:
            NotFound: The model has no such alias.
            Conflict: There is no such target, or the alias was changed since `seen`.
        """
        with self._db.write() as transaction:
            newest = _current_move(transaction, model, name, seen)
            restored = next(_rollback_moves(transaction, newest), None)
            if restored is None:
                raise Conflict(f"{name} has no version before {newest['run']}@{newest['version']}: promote one")

            target = VersionRef(run=restored["run"], n=restored["version"])
            _append_move(
                transaction, model, name, newest, target, before=restored["before"], action="rolled_back", by=by
            )

    def remove(self, model: str, name: str, *, by: str, seen: int | None = None) -> None:
        """Remove an alias. Its history remains, and a later promotion starts a new one.

        Raises:
            NotFound: The model has no such alias.
            Conflict: The alias has changed since the change with the number `seen`.
        """
        with self._db.write() as transaction:
            newest = _current_move(transaction, model, name, seen)
            last_target = VersionRef(run=newest["run"], n=newest["version"])
            _append_move(transaction, model, name, newest, last_target, before=0, action="removed", by=by)

    def undo(self, model: str, name: str, *, by: str, seen: int) -> None:
        """Take back a rollback or a removal, which is the change `seen`. Rollbacks then have their earlier targets.

        Raises:
            Conflict: That is not the alias's newest change, or the file of its earlier version was deleted.
        """
        with self._db.write() as transaction:
            newest = _newest_move(transaction, model, name)
            if newest is None or newest["n"] != seen or newest["action"] == "promoted":
                raise Conflict(Why.ALIAS_MOVED(alias=name))

            earlier = transaction.execute(select(alias).where(*_is_alias(model, name), alias.c.n == seen - 1)).one()
            target = VersionRef(run=earlier.run, n=earlier.version)
            _append_move(transaction, model, name, newest, target, before=earlier.before, action="promoted", by=by)

    def spent(self, run_id: str, n: int) -> dict[str, Any] | None:
        """Return the epsilon recorded when version n was created, as fields of a PrivacyView; None if there is none."""
        query = select(event.c.data).where(event.c.run == run_id, event.c.kind == "privacy")
        with self._db.read() as connection:
            events = connection.scalars(query.order_by(event.c.id))
            # The event with a run's final total has no round, and so is left out.
            totals = [total for total in events if total.get("round", n + 1) <= n]
        if not totals:
            return None
        last_total = {field: totals[-1][field] for field in ("value", "delta", "unit", "accountant")}
        return last_total | {"spent": len(totals)}

    def origin(self, run_id: str, n: int) -> Origin:
        """Return the digests behind version n of a run, and where the run's first model came from.

        Raises:
            NotFound: There is no such run.
        """
        first_model = select(version.c.sha256).where(version.c.run == run_id, version.c.n == 0).scalar_subquery()
        source_query = (  # the oldest trained version of another run that is the same file
            select(version.c.run, version.c.n)
            .where(version.c.sha256 == first_model, version.c.run != run_id, version.c.n > 0)
            .order_by(version.c.created_at)
            .limit(1)
        )
        manifest_query = select(manifest.c.sha256).where(manifest.c.run == run_id, manifest.c.round == n)
        creator_query = (
            select(assignment.c.client)
            .join(attempt, same_attempt())
            .where(assignment.c.run == run_id, assignment.c.state == "counted", *BROUGHT_FIRST_MODEL)
        )

        with self._db.read() as connection:
            row = connection.execute(select(run.c.recipe, run.c.code).where(run.c.id == run_id)).first()
            if row is None:
                raise NotFound(Why.NO_RUN(run=run_id))
            source = connection.execute(source_query).first()
            return Origin(
                recipe=sha256_hex(canonical_json(row.recipe)),
                code=row.code,
                manifest=connection.scalar(manifest_query) or "",
                version=VersionRef(run=source.run, n=source.n) if source else None,
                creator=connection.scalar(creator_query) or "",
            )

    def _read_views(self, query: Select[Any]) -> list[AliasView]:
        with self._db.read() as connection:
            return [_alias_view(row) for row in connection.execute(query).mappings()]


def rollback_targets(connection: Connection | Transaction, run_id: str) -> list[str]:
    """Return the versions of a run that repeated rollbacks would reach, each as "heart-1a2b3c4d@5 (production)"."""
    targets: list[str] = []
    for model, name in connection.execute(
        select(alias.c.model, alias.c.alias).where(alias.c.run == run_id).distinct()
    ).all():
        newest = _newest_move(connection, model, name)
        moves = _rollback_moves(connection, newest) if newest else ()
        targets += [f"{run_id}@{move['version']} ({name})" for move in moves if move["run"] == run_id]
    return sorted({*targets})


def _rollback_moves(connection: Connection | Transaction, newest: RowMapping) -> Iterator[RowMapping]:
    """Yield the earlier moves of an alias to which rollbacks return, one after the other. They skip deleted files."""
    query = select(alias, version.c.deleted_at).where(*_is_alias(newest["model"], newest["alias"]))
    query = query.join(version, and_(version.c.run == alias.c.run, version.c.n == alias.c.version))
    moves = {move["n"]: move for move in connection.execute(query).mappings()}
    move = newest
    while move["before"]:
        move = moves[move["before"]]
        if move["deleted_at"] is None:
            yield move


def _with_usable_rollback(connection: Connection, newest: RowMapping) -> AliasView:
    earlier = next(_rollback_moves(connection, newest), None) if newest["before"] else None
    before = VersionRef(run=earlier["run"], n=earlier["version"]) if earlier else None
    return _alias_view(newest).model_copy(update={"before": before})


def _newest_run(connection: Connection, model: str, ignored: Collection[str]) -> str:
    """Return the id of a model's newest finished run, or else of its newest run, except deleted and ignored ones."""
    query = select(run.c.id).where(run.c.deleted_at.is_(None), run.c.name == model).order_by(run.c.created_at.desc())
    for candidates in (query.where(run.c.state == "finished"), query):
        with connection.scalars(candidates) as run_ids:
            if newest := next((run_id for run_id in run_ids if run_id not in ignored), None):
                return newest
    return ""


def _is_alias(model: str, name: str) -> tuple[ColumnElement[bool], ColumnElement[bool]]:
    return alias.c.model == model, alias.c.alias == name


def _newest_move(transaction: Connection | Transaction, model: str, name: str) -> RowMapping | None:
    query = select(alias).where(*_is_alias(model, name)).order_by(alias.c.n.desc()).limit(1)
    return transaction.execute(query).mappings().first()


def _current_move(transaction: Transaction, model: str, name: str, seen: int | None) -> RowMapping:
    """Return an existing alias's newest change. Raises NotFound, and Conflict if its number is not `seen`."""
    newest = _newest_move(transaction, model, name)
    if newest is None or newest["action"] == "removed":
        remark = f": {newest['by']} removed it" if newest else ""
        raise NotFound(f"{model!r} has no alias {name!r}" + remark)
    if seen is not None and seen != newest["n"]:
        raise Conflict(f"{newest['by']} has moved {name} to {newest['run']}@{newest['version']}: reload and try again")
    return newest


def _append_move(
    transaction: Transaction,
    model: str,
    name: str,
    newest: RowMapping | None,
    target: VersionRef,
    *,
    before: int,
    action: Action,
    by: str,
) -> None:
    """Append a change to an alias's history, and log it.

    Args:
        transaction: The transaction.
        model: The model.
        name: The alias.
        newest: The alias's newest change so far; None for a new alias.
        target: The version that it points to from now on, or pointed to last if it is removed.
        before: The number of the change that a rollback would return to; 0 for none.
        action: The kind of change.
        by: The user.

    Raises:
        Conflict: The alias would point to a version whose file was deleted.
    """
    deleted_at = select(version.c.deleted_at).where(version.c.run == target.run, version.c.n == target.n)
    if action != "removed" and transaction.scalar(deleted_at) is not None:
        raise Conflict(Why.FILE_DELETED(version=str(target)))

    key = {"model": model, "alias": name, "n": newest["n"] + 1 if newest else 1}
    values = {
        "run": target.run,
        "version": target.n,
        "before": before,
        "action": action,
        "at": transaction.now,
        "by": by,
    }
    transaction.execute(insert(alias).values(**key, **values))
    transaction.append_event("alias", target.run, state=action, model=model, alias=name, version=target.n, by=by)
    audit_action = f"alias {action.replace('_', ' ')}"
    append_audit_entry(transaction, audit_action, f"{model}: {name}", by=by, version=f"{target.run}@{target.n}")


def _alias_view(row: RowMapping) -> AliasView:
    return AliasView(
        model=row["model"],
        alias=row["alias"],
        n=row["n"],
        action=row["action"],
        version=VersionRef(run=row["run"], n=row["version"]),
        sha256=row["sha256"],
        before=VersionRef(run=row["under_run"], n=row["under_version"]) if row["before"] else None,
        at=utc(row["at"]),
        by=row["by"],
    )
