"""The model registry: targets and history of aliases, and the origin of versions."""

from __future__ import annotations

from typing import Any, NamedTuple

from sqlalchemy import ColumnElement, RowMapping, Select, and_, func, insert, select

from murmur.protocol.encoding import canonical_json, sha256_hex
from murmur.protocol.errors import Conflict, NotFound
from murmur.protocol.reasons import Why
from murmur.protocol.views.registry import Action, AliasView, VersionRef

from .access.audit import note
from .sql.database import Database, Transaction
from .sql.times import utc
from .tables import alias, assignment, evaluation, event, manifest, run, version

_under = alias.alias("under")
_moves = (
    select(alias, version.c.sha256, _under.c.run.label("under_run"), _under.c.version.label("under_version"))
    .join(version, and_(version.c.run == alias.c.run, version.c.n == alias.c.version))
    .outerjoin(
        _under,
        and_(_under.c.model == alias.c.model, _under.c.alias == alias.c.alias, _under.c.n == alias.c.before),
    )
)


class Origin(NamedTuple):
    """Digests of a run's recipe and code and of a version's manifest, and where its first model came from."""

    recipe: str
    code: str
    manifest: str
    version: VersionRef | None
    creator: str


class Registry:
    def __init__(self, db: Database) -> None:
        self._db = db

    def aliases(self, model: str | None = None) -> list[AliasView]:
        """The current target of each alias, by model and alias; removed ones have none."""
        last = select(alias.c.model, alias.c.alias, func.max(alias.c.n).label("n"))
        last = last.group_by(alias.c.model, alias.c.alias).subquery()
        same = and_(last.c.model == alias.c.model, last.c.alias == alias.c.alias, last.c.n == alias.c.n)
        query = _moves.join(last, same).where(alias.c.action != "removed").order_by(alias.c.model, alias.c.alias)
        return self._views(query if model is None else query.where(alias.c.model == model))

    def models(self, search: str, most: int) -> tuple[list[tuple[str, int, str]], int]:
        """Names of models with the number of their runs and the newest run, preferably finished; and their number.

        search: text in the name. Models with aliases come first, then those with the newest runs.
        """
        named = run.c.name.in_(select(alias.c.model))
        newest = func.max(run.c.created_at)
        query = select(run.c.name, func.count().label("runs"), newest.label("at")).group_by(run.c.name)
        query = query.where(run.c.deleted_at.is_(None), run.c.id.not_in(select(evaluation.c.run)))
        if search:
            query = query.where(run.c.name.icontains(search, autoescape=True))
        with self._db.read() as c:
            total = c.scalar(select(func.count()).select_from(query.subquery())) or 0
            rows = c.execute(query.order_by(named.desc(), newest.desc(), run.c.name).limit(most)).all()
            first = select(run.c.id).where(run.c.deleted_at.is_(None)).order_by(run.c.created_at.desc()).limit(1)
            of_name = {row.name: first.where(run.c.name == row.name) for row in rows}
            last = {name: c.scalar(q.where(run.c.state == "finished")) or c.scalar(q) for name, q in of_name.items()}
        return [(row.name, row.runs, last[row.name] or "") for row in rows], total

    def history(self, model: str) -> list[AliasView]:
        """Every change of a model's aliases, newest first; raises NotFound for an unknown model."""
        found = self._views(_moves.where(alias.c.model == model).order_by(alias.c.at.desc(), alias.c.n.desc()))
        if not found:
            with self._db.read() as c:
                if c.scalar(select(run.c.id).where(run.c.name == model).limit(1)) is None:
                    raise NotFound(Why.NO_MODEL(model=model))
        return found

    def promote(self, run_id: str, n: int, name: str, *, by: str) -> None:
        """Set an alias of the run's model to a version, unless it already points to it. Raises NotFound."""
        query = select(run.c.name).join(version, version.c.run == run.c.id)
        with self._db.write() as t:
            model = t.scalar(query.where(version.c.run == run_id, version.c.n == n))
            if model is None:
                raise NotFound(Why.NO_VERSION(n=n, run=run_id))
            now = _newest(t, model, name)
            is_set = now is not None and now["action"] != "removed"
            if not (now and is_set and (now["run"], now["version"]) == (run_id, n)):
                to = VersionRef(run=run_id, n=n)
                _move(t, model, name, now, to, before=now["n"] if now and is_set else 0, action="promoted", by=by)

    def rollback(self, model: str, name: str, *, by: str, seen: int | None = None) -> None:
        """Set an alias back to the target before its last promotion that was not undone.

        seen: the newest change that the caller knows. Raises NotFound, and Conflict if there is no previous target or
        the alias was changed meanwhile.
        """
        with self._db.write() as t:
            now = _standing(t, model, name, seen)
            if not now["before"]:
                raise Conflict(f"{name} has no version before {now['run']}@{now['version']}: promote one")
            under = t.execute(select(alias).where(*_of(model, name), alias.c.n == now["before"])).mappings().one()
            to = VersionRef(run=under["run"], n=under["version"])
            _move(t, model, name, now, to, before=under["before"], action="rolled_back", by=by)

    def remove(self, model: str, name: str, *, by: str, seen: int | None = None) -> None:
        """Remove an alias; its history remains, and a later promotion starts a new one.

        Raises the same errors as `rollback`.
        """
        with self._db.write() as t:
            now = _standing(t, model, name, seen)
            last = VersionRef(run=now["run"], n=now["version"])
            _move(t, model, name, now, last, before=0, action="removed", by=by)

    def spent(self, run_id: str, n: int) -> dict[str, Any] | None:
        """The epsilon recorded when version n was created, as fields of a PrivacyView."""
        query = select(event.c.data).where(event.c.run == run_id, event.c.kind == "privacy")
        with self._db.read() as c:
            totals = [data for data in c.scalars(query.order_by(event.c.id)) if data.get("round", n + 1) <= n]
        known = ("value", "delta", "unit", "accountant")
        return {key: totals[-1][key] for key in known} | {"spent": len(totals)} if totals else None

    def origin(self, run_id: str, n: int) -> Origin:
        """The origin of a version; raises NotFound for an unknown run."""
        first = select(version.c.sha256).where(version.c.run == run_id, version.c.n == 0).scalar_subquery()
        trained = (version.c.sha256 == first, version.c.run != run_id, version.c.n > 0)
        made = select(manifest.c.sha256).where(manifest.c.run == run_id, manifest.c.round == n)
        created = (assignment.c.run == run_id, assignment.c.round == 0, assignment.c.state == "counted")
        with self._db.read() as c:
            row = c.execute(select(run.c.recipe, run.c.code).where(run.c.id == run_id)).first()
            if row is None:
                raise NotFound(Why.NO_RUN(run=run_id))
            source = c.execute(
                select(version.c.run, version.c.n).where(*trained).order_by(version.c.created_at).limit(1)
            ).first()
            return Origin(
                recipe=sha256_hex(canonical_json(row.recipe)),
                code=row.code,
                manifest=c.scalar(made) or "",
                version=VersionRef(run=source.run, n=source.n) if source else None,
                creator=c.scalar(select(assignment.c.client).where(*created)) or "",
            )

    def _views(self, query: Select[Any]) -> list[AliasView]:
        with self._db.read() as c:
            return [_view(row) for row in c.execute(query).mappings()]


def _of(model: str, name: str) -> tuple[ColumnElement[bool], ColumnElement[bool]]:
    return alias.c.model == model, alias.c.alias == name


def _newest(t: Transaction, model: str, name: str) -> RowMapping | None:
    return t.execute(select(alias).where(*_of(model, name)).order_by(alias.c.n.desc()).limit(1)).mappings().first()


def _standing(t: Transaction, model: str, name: str, seen: int | None) -> RowMapping:
    """The newest valid change of an alias; raises NotFound, and Conflict if it is not the one in `seen`."""
    now = _newest(t, model, name)
    if now is None or now["action"] == "removed":
        raise NotFound(f"{model!r} has no alias {name!r}" + (f": {now['by']} removed it" if now else ""))
    if seen is not None and seen != now["n"]:
        raise Conflict(f"{now['by']} has moved {name} to {now['run']}@{now['version']}: reload and try again")
    return now


def _move(
    t: Transaction,
    model: str,
    name: str,
    now: RowMapping | None,
    to: VersionRef,
    *,
    before: int,
    action: Action,
    by: str,
) -> None:
    deleted = select(version.c.deleted_at).where(version.c.run == to.run, version.c.n == to.n)
    if action != "removed" and t.scalar(deleted) is not None:
        raise Conflict(Why.FILE_DELETED(version=str(to)))
    key = {"model": model, "alias": name, "n": now["n"] + 1 if now else 1}
    t.execute(insert(alias).values(**key, run=to.run, version=to.n, before=before, action=action, at=t.now, by=by))
    t.append("alias", to.run, state=action, model=model, alias=name, version=to.n, by=by)
    note(t, f"alias {action.replace('_', ' ')}", f"{model}: {name}", by=by, version=f"{to.run}@{to.n}")


def _view(r: RowMapping) -> AliasView:
    return AliasView(
        model=r["model"],
        alias=r["alias"],
        n=r["n"],
        action=r["action"],
        version=VersionRef(run=r["run"], n=r["version"]),
        sha256=r["sha256"],
        before=VersionRef(run=r["under_run"], n=r["under_version"]) if r["before"] else None,
        at=utc(r["at"]),
        by=r["by"],
    )
