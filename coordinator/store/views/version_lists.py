"""Lists of model versions, of one run or of all, with their metrics and missing clients."""

from collections.abc import Mapping, Sequence
from typing import Any

from sqlalchemy import (
    ColumnElement,
    Connection,
    RowMapping,
    Subquery,
    and_,
    bindparam,
    func,
    or_,
    select,
)

from murmur.protocol.errors import BadRequest
from murmur.protocol.recipes.inputs import InputKind
from murmur.protocol.views import Missing, VersionView
from murmur.protocol.views.run_lists import NO_CURSOR, decode_cursor

from ..attempts import same_attempt
from ..sql.times import utc
from ..stored_kinds import RUNS_WITHOUT_MODEL
from ..tables import assignment, attempt, evaluation, metric, run, version

_DELETED_RUNS = select(run.c.id).where(run.c.deleted_at.is_not(None))
_NOT_COUNTED = (  # assigned in a committed round of this run; version n comes from round n
    select(assignment.c.round, assignment.c.client, assignment.c.reason, assignment.c.reason_data)
    .join(attempt, same_attempt())
    .where(assignment.c.run == bindparam("run"), assignment.c.state != "counted", attempt.c.state == "committed")
    .where(assignment.c.round.between(bindparam("first"), bindparam("last")))
    .order_by(assignment.c.round, assignment.c.client)
)


def count(connection: Connection, run_id: str | None) -> int:
    """Return the number of versions of one run, or of all runs that produce models."""
    query = select(func.count()).select_from(version)
    if run_id is not None:
        return connection.scalar(query.where(version.c.run == run_id)) or 0
    unlisted = query.where(version.c.run.in_(_DELETED_RUNS.union(RUNS_WITHOUT_MODEL)))
    return (connection.scalar(query) or 0) - (connection.scalar(unlisted) or 0)


def select_keys(
    run_id: str | None, *, most: int | None, skip: int, n: int | None, ends: int, after: str, only_models: bool
) -> Subquery:
    """Return a subquery for the run, number and sort key (`since`) of the versions that `Runs.versions` lists.

    One run's versions are sorted by number, and those of all runs by time. The arguments are those of that method.
    """
    sort_key: Any = version.c.n if run_id is not None else version.c.ordered_at
    keys = select(version.c.run, version.c.n, sort_key.label("since"))
    keys = keys.order_by(sort_key.desc(), version.c.run, version.c.n.desc()).limit(most).offset(skip)

    if run_id is None:
        unlisted_runs = RUNS_WITHOUT_MODEL if only_models else select(evaluation.c.run)
        keys = keys.where(version.c.run.not_in(unlisted_runs), version.c.run.not_in(_DELETED_RUNS))
    else:
        keys = keys.where(version.c.run == run_id)
    if n is not None:
        keys = keys.where(version.c.n <= n)
    if after:
        keys = keys.where(_follows_cursor(after, single_run=run_id is not None))
    if ends:  # only the first and the newest version of the newest `ends` runs
        newest_runs = select(run.c.id).order_by(run.c.created_at.desc(), run.c.id.desc()).limit(ends)
        newest_n = select(func.max(version.c.n)).where(version.c.run == run.c.id).correlate(run).scalar_subquery()
        keys = keys.where(version.c.run.in_(newest_runs))
        keys = keys.join(run, run.c.id == version.c.run).where(or_(version.c.n == 0, version.c.n == newest_n))
    return keys.subquery()


def read_views(connection: Connection, keys: Subquery, run_id: str | None) -> list[VersionView]:
    """Return the versions of `select_keys`. Only those of one run have the names of their clients."""
    versions_query = (
        select(version, run.c.name.label("run_name"), run.c.provenance["profile", "kind"].as_string().label("kind"))
        .join(run, run.c.id == version.c.run)
        .join(keys, and_(keys.c.run == version.c.run, keys.c.n == version.c.n))
        .order_by(keys.c.since.desc(), version.c.run, version.c.n.desc())
    )
    metrics_query = select(metric).join(keys, and_(keys.c.run == metric.c.run, keys.c.n == metric.c.version))

    rows = connection.execute(versions_query).mappings().all()

    metrics: dict[tuple[str, int], list[RowMapping]] = {(row["run"], row["n"]): [] for row in rows}
    for point in connection.execute(metrics_query).mappings():
        metrics.setdefault((point["run"], point["version"]), []).append(point)

    missing: dict[int, list[Missing]] = {}
    if run_id is not None and rows:
        missing = _missing_clients(connection, run_id, first=rows[-1]["n"], last=rows[0]["n"])

    return [
        _version_view(row, metrics[row["run"], row["n"]], missing.get(row["n"], ()), with_names=run_id is not None)
        for row in rows
    ]


def _follows_cursor(after: str, *, single_run: bool) -> ColumnElement[bool]:
    """Return the condition for the versions that are listed after a cursor. Raises BadRequest for an invalid one."""
    last_ordered_at, last_version = decode_cursor(after, float)
    last_run, _, last_n = last_version.rpartition("@")
    if not last_n.isdecimal() or len(last_n) > 9:
        raise BadRequest(NO_CURSOR)

    has_lower_number = version.c.n < int(last_n)
    if single_run:
        return has_lower_number
    follows_in_tie = or_(version.c.run > last_run, and_(version.c.run == last_run, has_lower_number))
    return or_(version.c.ordered_at < last_ordered_at, and_(version.c.ordered_at == last_ordered_at, follows_in_tie))


def _missing_clients(connection: Connection, run_id: str, *, first: int, last: int) -> dict[int, list[Missing]]:
    """Return, for the versions `first` to `last`, the selected clients whose assignment was not counted."""
    missing: dict[int, list[Missing]] = {}
    for n, name, reason, reason_data in connection.execute(_NOT_COUNTED, {"run": run_id, "first": first, "last": last}):
        missing.setdefault(n, []).append(Missing(client=name, reason=reason, reason_data=reason_data))
    return missing


def _version_view(
    row: RowMapping, metrics: Sequence[Mapping[Any, Any]], not_counted: Sequence[Missing], *, with_names: bool
) -> VersionView:
    """Return a version's view from its row and the rows of its metrics. `with_names` lists its contributors.

    A client that failed after its update was summed is a contributor, and so is not missing.
    """
    contributors = row["contributors"]
    return VersionView(
        run=row["run"],
        run_name=row["run_name"],
        n=row["n"],
        sha256=row["sha256"],
        bytes=row["bytes"],
        parent=row["parent"],
        contributors=len(contributors),
        who=tuple(sorted(contributors)) if with_names else (),
        missing=tuple(missing for missing in not_counted if missing.client not in contributors),
        created_at=utc(row["created_at"]),
        deleted=row["deleted_at"] is not None,
        metrics={point["name"]: point["value"] for point in metrics},
        # The number of sites that measured each metric; 0 if they are unknown, or too many to list.
        sites={point["name"]: len(point["sites"] or ()) for point in metrics},
        # A count is 0 if it may not be published. A script's may only be a weight, such as its training examples.
        examples={point["name"]: 0 if row["kind"] == InputKind.SCRIPT else point["count"] for point in metrics},
    )
