"""Runs as views: one, some, or a page of those that a query finds. No query here reads rows of all runs."""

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
from murmur.protocol.reasons import Why, as_reason
from murmur.protocol.recipe import Recipe
from murmur.protocol.views import OVER, Best, Missing, PrivacyView, RunView, SimulationView
from murmur.protocol.views.registry import BestVersion
from murmur.protocol.views.run_lists import BEST, MAX_RUNS, METRIC, RunPage, RunQuery, cursor, decode_cursor

from ..attempts import AT_FAULT, same_attempt
from ..results import directions_of
from ..run_arguments import script_privacy
from ..run_sites import task_fields
from ..sql.times import utc
from ..tables import assignment, attempt, result, round_, run, version
from ..tables import metric as points

_IS_PAUSED = run.c.held_by.is_not(None)
_STATES: dict[str, tuple[ColumnElement[bool], ...]] = {
    "": (),
    "running": (run.c.state == "running", ~_IS_PAUSED),
    "paused": (run.c.state == "running", _IS_PAUSED, run.c.simulation.is_(None)),
    "interrupted": (run.c.state == "running", _IS_PAUSED, run.c.simulation.is_not(None)),
    "going": (run.c.state == "running",),
    "over": (run.c.state.in_(OVER),),
    **{state: (run.c.state == state,) for state in OVER},
}
_BEYOND_ANY_METRIC = 1e300  # beyond every metric, so that runs without the metric that a list is sorted by come last


def page(connection: Connection, query: RunQuery, *, deleted: bool = False) -> RunPage:
    """Return one page of the runs that match a query, with their total and the cursors of the neighbouring pages.

    A cursor holds a run's sort key and id. The page follows `query.after` or precedes `query.before`; without either,
    it is the first. `deleted` includes the deleted runs.
    """
    sort_key, descending, tables = _parse_sort(query.sort)
    conditions = _filter_conditions(query)
    if not deleted:
        conditions.append(run.c.deleted_at.is_(None))
    total = connection.scalar(select(func.count()).select_from(run).where(*conditions)) or 0

    # The page before a cursor is read in the opposite order, away from the cursor, and then reversed.
    backwards = bool(query.before)
    reads_descending = descending != backwards
    statement = select(run.c.id, sort_key.label("key")).select_from(tables).where(*conditions)
    if start_cursor := query.before or query.after:
        start = tuple_(*map(literal, decode_cursor(start_cursor, sort_key.type.python_type)))
        position = tuple_(sort_key, run.c.id)
        statement = statement.where(position < start if reads_descending else position > start)
    order = (sort_key.desc(), run.c.id.desc()) if reads_descending else (sort_key, run.c.id)

    rows = connection.execute(statement.order_by(*order).limit(query.limit + 1)).all()
    has_more = len(rows) > query.limit
    rows = rows[: query.limit]
    if backwards:
        rows = rows[::-1]

    first_cursor = cursor(rows[0].key, rows[0].id) if rows else ""
    last_cursor = cursor(rows[-1].key, rows[-1].id) if rows else ""
    has_next_page = has_more or backwards
    has_previous_page = bool(query.after) or (backwards and has_more)
    return RunPage(
        runs=tuple(read_views(connection, [row.id for row in rows], deleted=deleted)),
        total=total,
        after=last_cursor if has_next_page else "",
        before=first_cursor if has_previous_page else "",
    )


def iter_runs(connection: Connection, query: RunQuery, *, deleted: bool = False) -> Iterator[RunView]:
    """Yield all runs that match a query, reading them page by page."""
    query = query.model_copy(update={"limit": MAX_RUNS})
    while True:
        current_page = page(connection, query, deleted=deleted)
        yield from current_page.runs
        if not current_page.after:
            return
        query = query.model_copy(update={"after": current_page.after})


def best_of(connection: Connection, newest: RunView) -> BestVersion | None:
    """Return the best version of a run's model, by the metric of its newest run that has measured something.

    A model is the set of runs with one name, of which `newest` is the newest. Runs that gave the metric the opposite
    direction are left out: their best version is their worst. So are runs that measured at other sites than the largest
    group that includes those of the newest run.
    """
    results = select(result, run.c.recipe).join(run).where(run.c.name == newest.name, run.c.deleted_at.is_(None))
    if not newest.metric:  # the metric that selects its best version; empty if it is not measured yet
        newest_measured_id = connection.scalar(results.order_by(run.c.created_at.desc()).limit(1))
        if newest_measured_id:
            newest = read_views(connection, [newest_measured_id])[0]
    metric = newest.metric
    lower = lower_is_better(metric, newest.recipe.directions)

    # A result's `sites` are those that measured its best version. They are None if unknown, and then always compete.
    newest_sites = set(newest.best[metric].sites) if metric else set[str]()
    groups = results.with_only_columns(result.c.sites).where(result.c.name == metric, result.c.sites.is_not(None))
    site_groups = connection.scalars(groups.order_by(run.c.created_at.desc())).all()
    including_groups = [group for group in site_groups if newest_sites and newest_sites <= set(group)]
    usual_sites = max(including_groups, key=len, default=None)
    not_compared = sum(group != usual_sites for group in site_groups) if usual_sites else 0

    ranked = results.where(result.c.name == metric, result.c.best < _BEYOND_ANY_METRIC)  # without NaN
    is_untrained = result.c.best_version == 0  # such a version is only returned if there is no other
    ranked = ranked.order_by(is_untrained, result.c.best if lower else result.c.best.desc(), run.c.created_at)
    with connection.execute(ranked) as rows:
        at_usual_sites = (row for row in rows if not usual_sites or row.sites in (None, usual_sites))
        comparable = (row for row in at_usual_sites if lower_is_better(metric, directions_of(row.recipe)) == lower)
        best = next(comparable, None)
    if best is None:
        return None

    best_point = (points.c.run == best.run, points.c.version == best.best_version, points.c.name == metric)
    examples = connection.scalar(select(points.c.count).where(*best_point)) or 0
    basis: dict[str, Any] = {"sites": best.sites or (), "examples": examples, "not_compared": not_compared}
    return BestVersion(run=best.run, n=best.best_version, metric=metric, value=best.best, **basis)


def numbers(connection: Connection, ids: Sequence[str]) -> dict[str, int]:
    """Return, by id, how many runs were created before each run. Deleted ones still count."""
    other = run.alias()
    is_earlier = tuple_(other.c.created_at, other.c.id) < tuple_(run.c.created_at, run.c.id)
    earlier_runs = select(func.count()).select_from(other).where(is_earlier).scalar_subquery()
    return {id: count for id, count in connection.execute(select(run.c.id, earlier_runs).where(run.c.id.in_(ids)))}


def read_views(connection: Connection, ids: Sequence[str], *, deleted: bool = False) -> list[RunView]:
    """Return the runs with these ids, in this order, with their newest and best metrics and the cause of a failure.

    Unknown runs are left out, and so are deleted ones unless `deleted` is set.
    """
    if not ids:
        return []

    newest_version = select(func.max(version.c.n)).where(version.c.run == run.c.id).correlate(run).scalar_subquery()
    trained_rounds = (
        select(func.count())
        .select_from(attempt)
        .join(round_, and_(round_.c.run == attempt.c.run, round_.c.n == attempt.c.round))
        .where(attempt.c.run == run.c.id, attempt.c.state == "committed", round_.c.kind == "train")
        .correlate(run)
        .scalar_subquery()
    )
    query = select(run, newest_version.label("version"), trained_rounds.label("done")).where(run.c.id.in_(ids))
    rows = {row["id"]: row for row in connection.execute(query).mappings() if deleted or row["deleted_at"] is None}

    latest: dict[str, dict[str, float]] = {}  # by run and metric
    best: dict[str, dict[str, Best]] = {}
    for row in connection.execute(select(result).where(result.c.run.in_(ids)).order_by(result.c.run, result.c.name)):
        latest.setdefault(row.run, {})[row.name] = row.value
        best.setdefault(row.run, {})[row.name] = Best(version=row.best_version, value=row.best, sites=row.sites or ())

    causes = {id: _failure_cause(connection, _failed_run(row)) for id, row in rows.items() if _has_failure(row)}
    return [
        _run_view(rows[id], latest=latest.get(id, {}), best=best.get(id, {}), cause=causes.get(id))
        for id in ids
        if id in rows
    ]


def _parse_sort(sort: str) -> tuple[ColumnElement[Any], bool, Any]:
    """Return the sort key of a list, whether it is descending, and the tables that the key needs.

    `sort` names a column, or a metric after the prefix for its newest or its best value. A leading "-" reverses it.
    """
    descending = sort.startswith("-")
    name = sort.removeprefix("-")
    trained_best = case((result.c.best_version > 0, result.c.best))  # as `RunView.trained_best`
    for prefix, column in ((METRIC, result.c.value), (BEST, trained_best)):
        if name.startswith(prefix):
            metric = name.removeprefix(prefix)
            with_result = run.outerjoin(result, and_(result.c.run == run.c.id, result.c.name == metric))
            if_unmeasured = -_BEYOND_ANY_METRIC if descending else _BEYOND_ANY_METRIC  # such runs come last
            return func.coalesce(column, if_unmeasured, type_=Float), descending, with_result

    state = case((_IS_PAUSED & (run.c.state == "running"), "paused"), else_=run.c.state)
    sort_keys = {"created": run.c.created_at, "name": run.c.name, "task": run.c.task, "state": state}
    return sort_keys[name], descending, run


def _filter_conditions(query: RunQuery) -> list[ColumnElement[bool]]:
    """Return the conditions for a query's filters."""
    conditions = list(_STATES[query.state])
    arguments = (run.c.recipe["args"].as_string(), run.c.task_code["arguments"].as_string())  # chosen, and used
    searched_texts = (*run.c["name", "id", "description", "tags"], *arguments)
    for word in query.search.split():
        conditions.append(or_(*(text.icontains(word, autoescape=True) for text in searched_texts)))
    if query.name:
        conditions.append(run.c.name == query.name)
    if query.dp:
        conditions.append(run.c.dp == true())
    if query.task:
        conditions.append(run.c.task == query.task)
    return conditions


def _failed_run(row: RowMapping) -> str:
    """Return the id of a failed run, or that of its run of values if it has failed there."""
    why = as_reason(row["reason"], row["reason_data"])
    return str(why.values["run"]) if why.code is Why.VALUES_FAILED else row["id"]


def _has_failure(row: RowMapping) -> bool:
    """Return whether a run has failed, or its further rounds have."""
    return row["state"] == "failed" or as_reason(row["reason"], row["reason_data"]).code is Why.MORE_ROUNDS_FAILED


def _failure_cause(connection: Connection, run_id: str) -> Missing | None:
    """Return the first client that the last round of a failed run lost through its own fault, and why."""
    last_round = select(func.max(round_.c.n)).where(round_.c.run == run_id).scalar_subquery()
    lost_by_own_fault = (assignment.c.state.in_(("failed", "dropped")), AT_FAULT, assignment.c.reason != "")
    lost_at = func.coalesce(assignment.c.lost_at, assignment.c.progress_at)  # of a drop, or of a reported failure
    query = (
        select(assignment.c.client, assignment.c.reason, assignment.c.reason_data)
        .join(attempt, same_attempt())
        .where(assignment.c.run == run_id, *lost_by_own_fault)
        .where(~attempt.c.excused, assignment.c.round == last_round)
        .order_by(assignment.c.attempt, lost_at)
        .limit(1)
    )
    row = connection.execute(query).first()
    return Missing(client=row.client, reason=row.reason, reason_data=row.reason_data) if row else None


def _run_view(row: RowMapping, *, latest: dict[str, float], best: dict[str, Best], cause: Missing | None) -> RunView:
    """Return a run's view.

    Args:
        row: The run's row, with its newest `version` and its number of committed training rounds (`done`). A paused
            run is stored as running, with `held_by` set.
        latest: The newest value of each metric.
        best: The best value of each metric.
        cause: The client that made the run fail, if any.
    """
    recipe = Recipe.model_validate(row["recipe"])
    paused = row["held_by"] is not None and row["state"] == "running"
    return RunView(
        id=row["id"],
        name=row["name"],
        state="paused" if paused else row["state"],
        reason=row["reason"] or (row["held_why"] if paused else ""),
        reason_data=row["reason_data"],
        paused_by=row["held_by"] if paused else None,
        simulation=SimulationView(**row["simulation"]) if row["simulation"] else None,
        recipe=recipe,
        provenance=row["provenance"],
        round=row["done"] or 0,
        rounds=recipe.rounds,
        version=row["version"] or 0,
        has_model=row["version"] is not None,
        created_at=utc(row["created_at"]),
        finished_at=utc(row["finished_at"]),
        created_by=row["created_by"],
        owner=row["owner"] or "",
        description=row["description"],
        tags=row["tags"].split(),
        latest=latest,
        best=best,
        cause=cause,
        **task_fields(row["task_code"]),  # the run's task hash, and the sites with other code or names
        model_code=row["code"],
        test_only=row["test_only"] or (),  # the sites without training data
        privacy=PrivacyView(**row["epsilon"]) if row["epsilon"] else script_privacy(row["task_code"] or {}),
    )
