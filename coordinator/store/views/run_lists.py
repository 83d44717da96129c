"""Runs as views: one, some, or a page of those that a query finds. No query here reads rows of all runs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from sqlalchemy import (
    ColumnElement,
    Connection,
    Float,
    RowMapping,
    and_,
    case,
    func,
    literal,
    or_,
    select,
    true,
    tuple_,
)

from murmur.protocol.metrics import lower_is_better
from murmur.protocol.recipe import Recipe
from murmur.protocol.views import OVER, Best, Missing, PrivacyView, RunView, SimulationView
from murmur.protocol.views.registry import BestVersion
from murmur.protocol.views.run_lists import BEST, METRIC, MOST, RunPage, RunQuery, cursor, place

from ..attempts import AT_FAULT, same_attempt
from ..results import directions_of
from ..sql.times import utc
from ..tables import assignment, attempt, result, round_, run, version
from ..tables import metric as points

_HELD = run.c.held_by.is_not(None)
_STATES: dict[str, tuple[ColumnElement[bool], ...]] = {
    "": (),
    "running": (run.c.state == "running", ~_HELD),
    "paused": (run.c.state == "running", _HELD, run.c.simulation.is_(None)),
    "interrupted": (run.c.state == "running", _HELD, run.c.simulation.is_not(None)),
    "going": (run.c.state == "running",),
    "over": (run.c.state.in_(OVER),),
    **{state: (run.c.state == state,) for state in OVER},
}
_FAR = 1e300  # runs without the metric that a list is sorted by come last


def page(c: Connection, query: RunQuery, *, deleted: bool = False) -> RunPage:
    """The runs that a query finds, from its cursor on. deleted: with deleted ones."""
    key, falling, joined = _order(query.sort)
    fits = _fits(query) + ([] if deleted else [run.c.deleted_at.is_(None)])
    total = c.scalar(select(func.count()).select_from(run).where(*fits)) or 0
    back = bool(query.before)
    down = falling != back
    found = select(run.c.id, key.label("key")).select_from(joined).where(*fits)
    if at := query.before or query.after:
        there = tuple_(*map(literal, place(at, key.type.python_type)))
        here = tuple_(key, run.c.id)
        found = found.where(here < there if down else here > there)
    order = (key.desc(), run.c.id.desc()) if down else (key, run.c.id)
    rows = c.execute(found.order_by(*order).limit(query.limit + 1)).all()
    more = len(rows) > query.limit
    rows = rows[: query.limit]
    if back:
        rows = rows[::-1]
    first, last = (cursor(rows[i].key, rows[i].id) if rows else "" for i in (0, -1))
    return RunPage(
        runs=tuple(views(c, [row.id for row in rows], deleted=deleted)),
        total=total,
        after=last if more or back else "",
        before=first if query.after or (back and more) else "",
    )


def every(c: Connection, query: RunQuery, *, deleted: bool = False) -> Iterator[RunView]:
    """All runs that a query finds, read piece by piece."""
    query = query.model_copy(update={"limit": MOST})
    while True:
        found = page(c, query, deleted=deleted)
        yield from found.runs
        if not found.after:
            return
        query = query.model_copy(update={"after": found.after})


def best_of(c: Connection, newest: RunView) -> BestVersion | None:
    """The best version of a run's model, by the metric of its newest run that has measured something.

    Runs that gave the metric the opposite direction are left out: their best version is their worst. So are runs that
    measured at other sites than the largest group that includes those of the newest run.
    """
    measured = select(result, run.c.recipe).join(run).where(run.c.name == newest.name, run.c.deleted_at.is_(None))
    if not newest.metric and (earlier := c.scalar(measured.order_by(run.c.created_at.desc()).limit(1))):
        newest = views(c, [earlier])[0]
    metric = newest.metric
    lower = lower_is_better(metric, newest.recipe.directions)
    ranked = measured.order_by(result.c.best if lower else result.c.best.desc(), run.c.created_at)
    sites = {*newest.best[metric].sites} if metric else set[str]()
    groups = measured.with_only_columns(result.c.sites).where(result.c.name == metric, result.c.sites.is_not(None))
    larger = [group for group in c.scalars(groups.order_by(run.c.created_at.desc())) if sites and sites <= {*group}]
    usual = max(larger, key=len, default=None)
    with c.execute(ranked.where(result.c.name == metric, result.c.best < _FAR)) as rows:  # without NaN
        alike = (r for r in rows if not usual or r.sites in (None, usual))
        row = next((r for r in alike if lower_is_better(metric, directions_of(r.recipe)) == lower), None)
    if row is None:
        return None
    point = (points.c.run == row.run, points.c.version == row.best_version, points.c.name == metric)
    basis: dict[str, Any] = {"sites": row.sites or (), "examples": c.scalar(select(points.c.count).where(*point)) or 0}
    return BestVersion(run=row.run, n=row.best_version, metric=metric, value=row.best, **basis)


def views(c: Connection, ids: Sequence[str], *, deleted: bool = False) -> list[RunView]:
    """The runs with these ids, in this order; unknown ones are left out."""
    if not ids:
        return []
    newest = select(func.max(version.c.n)).where(version.c.run == run.c.id).correlate(run).scalar_subquery()
    done = (
        select(func.count())
        .select_from(attempt)
        .join(round_, and_(round_.c.run == attempt.c.run, round_.c.n == attempt.c.round))
        .where(attempt.c.run == run.c.id, attempt.c.state == "committed", round_.c.kind == "train")
        .correlate(run)
        .scalar_subquery()
    )
    query = select(run, newest.label("version"), done.label("done")).where(run.c.id.in_(ids))
    rows = {r["id"]: r for r in c.execute(query).mappings() if deleted or r["deleted_at"] is None}
    latest: dict[str, dict[str, float]] = {}
    best: dict[str, dict[str, Best]] = {}
    for m in c.execute(select(result).where(result.c.run.in_(ids)).order_by(result.c.run, result.c.name)):
        latest.setdefault(m.run, {})[m.name] = m.value
        best.setdefault(m.run, {})[m.name] = Best(version=m.best_version, value=m.best, sites=m.sites or ())
    failed = [id for id, r in rows.items() if r["state"] == "failed"]
    causes = {id: cause for id in failed if (cause := _cause(c, id))}
    return [
        _view(rows[id], latest=latest.get(id, {}), best=best.get(id, {}), cause=causes.get(id))
        for id in ids
        if id in rows
    ]


def _order(sort: str) -> tuple[ColumnElement[Any], bool, Any]:
    """What a list is sorted by, whether it falls, and the tables that this needs."""
    falling = sort.startswith("-")
    name = sort.removeprefix("-")
    for prefix, column in ((METRIC, result.c.value), (BEST, result.c.best)):
        if name.startswith(prefix):
            metric = name.removeprefix(prefix)
            joined = run.outerjoin(result, and_(result.c.run == run.c.id, result.c.name == metric))
            return func.coalesce(column, -_FAR if falling else _FAR, type_=Float), falling, joined
    state = case((_HELD & (run.c.state == "running"), "paused"), else_=run.c.state)
    return {"created": run.c.created_at, "name": run.c.name, "task": run.c.task, "state": state}[name], falling, run


def _fits(query: RunQuery) -> list[ColumnElement[bool]]:
    found = list(_STATES[query.state])
    if text := query.search.strip():
        found.append(or_(*(c.icontains(text, autoescape=True) for c in run.c["name", "id", "description", "tags"])))
    if query.name:
        found.append(run.c.name == query.name)
    if query.dp:
        found.append(run.c.dp == true())
    if query.task:
        found.append(run.c.task == query.task)
    return found


def _cause(c: Connection, run_id: str) -> Missing | None:
    """The first client that the last round of a failed run lost, and why."""
    last = select(func.max(round_.c.n)).where(round_.c.run == run_id).scalar_subquery()
    lost = (assignment.c.state.in_(("failed", "dropped")), AT_FAULT, assignment.c.reason != "")
    query = select(*assignment.c["client", "reason", "reason_data"]).where(assignment.c.run == run_id, *lost)
    query = query.join(attempt, same_attempt()).where(~attempt.c.excused)
    when = func.coalesce(assignment.c.lost_at, assignment.c.progress_at)  # of a drop, or of a reported failure
    row = c.execute(query.where(assignment.c.round == last).order_by(assignment.c.attempt, when).limit(1)).first()
    return Missing(client=row.client, reason=row.reason, reason_data=row.reason_data) if row else None


def _view(r: RowMapping, *, latest: dict[str, float], best: dict[str, Best], cause: Missing | None) -> RunView:
    recipe = Recipe.model_validate(r["recipe"])
    paused = r["held_by"] is not None and r["state"] == "running"
    return RunView(
        id=r["id"],
        name=r["name"],
        state="paused" if paused else r["state"],
        reason=r["reason"] or (r["held_why"] if paused else ""),
        reason_data=r["reason_data"],
        paused_by=r["held_by"] if paused else None,
        simulation=SimulationView(**r["simulation"]) if r["simulation"] else None,
        recipe=recipe,
        round=r["done"] or 0,
        rounds=recipe.rounds,
        version=r["version"] or 0,
        has_model=r["version"] is not None,
        created_at=utc(r["created_at"]),
        finished_at=utc(r["finished_at"]),
        created_by=r["created_by"],
        owner=r["owner"] or "",
        description=r["description"],
        tags=r["tags"].split(),
        latest=latest,
        best=best,
        cause=cause,
        **(r["task_code"] or {}),
        test_only=r["test_only"] or (),
        privacy=PrivacyView(**r["epsilon"]) if r["epsilon"] else None,
    )
