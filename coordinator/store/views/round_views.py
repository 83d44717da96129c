"""Views of a run's rounds and metrics.

They read only the requested ones, because a run may have thousands of rounds.
"""

from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any

from sqlalchemy import Connection, RowMapping, and_, func, select

from murmur.protocol.messages import AnnouncedPolicy
from murmur.protocol.open_metrics import with_names
from murmur.protocol.views import AssignmentView, MetricPoint, Phase, RoundView, SiteReport

from ..attempts import STATE_FOR_ANSWER, Key, in_attempt, same_attempt
from ..sql.times import utc
from ..tables import answer, assignment, attempt, client, metric, round_, upload, version
from ..tables import update as arrived
from . import worlds
from .outlines import point_of

_COLUMNS = assignment.c[
    "round", "client", "state", "phase", "step", "steps", "bytes", "reason", "reason_data",
    "offered_at", "progress_at", "group_n",
]  # fmt: skip
_COLUMNS_WITH_TIMES = [*_COLUMNS, *assignment.c["phases", "heard_at", "lost_at", "step_at", "device"]]
# The parts of a simulated round's record that its view shows. Each is NULL if the round has none.
_SIMULATED_PARTS = ("world", "work", "client_metrics")


def newest_round(connection: Connection, run_id: str) -> int:
    """Return the number of a run's newest round; 0 if it has none."""
    return connection.scalar(select(func.max(round_.c.n)).where(round_.c.run == run_id)) or 0


def rounds_between(
    connection: Connection, run_id: str, first: int, last: int, *, live_details: bool = False
) -> tuple[RoundView, ...]:
    """Return the newest attempts of the rounds `first` to `last` with their assignments, oldest first.

    With `live_details`, the views also have each client's phases with their times, whether it has finished the current
    step of secure aggregation, the sizes of current uploads, and the excused attempts.
    """
    is_newest_attempt = and_(
        attempt.c.run == round_.c.run, attempt.c.round == round_.c.n, attempt.c.n == round_.c.attempt
    )
    simulated = [round_.c.simulation[part].label(part) for part in _SIMULATED_PARTS]
    attempts = (
        select(attempt, round_.c.kind, *simulated, version.c.contributors)
        .join(round_, is_newest_attempt)
        .outerjoin(version, and_(version.c.run == round_.c.run, version.c.n == round_.c.n))
        .where(round_.c.run == run_id, round_.c.n.between(first, last))
        .order_by(round_.c.n)
    )
    in_newest_attempt = and_(
        round_.c.run == assignment.c.run, round_.c.n == assignment.c.round, round_.c.attempt == assignment.c.attempt
    )
    assignments = (
        select(*(_COLUMNS_WITH_TIMES if live_details else _COLUMNS))
        .join(round_, in_newest_attempt)
        .where(assignment.c.run == run_id, assignment.c.round.between(first, last))
        .order_by(assignment.c.client)
    )

    assignments_by_round: dict[int, list[RowMapping]] = {}
    for row in connection.execute(assignments).mappings():
        assignments_by_round.setdefault(row["round"], []).append(row)

    views = [
        _round_view(row, assignments_by_round.get(row["round"], ()), live_details=live_details)
        for row in connection.execute(attempts).mappings()
    ]
    if live_details:
        views = [_with_live_details(connection, run_id, view) for view in views]
    return tuple(views)


def metrics_between(connection: Connection, run_id: str, first: int, last: int) -> tuple[MetricPoint, ...]:
    """Return all metrics of the versions `first` to `last`, ordered by version."""
    query = select(metric).where(metric.c.run == run_id, metric.c.version.between(first, last))
    return tuple(map(point_of, connection.execute(query.order_by(metric.c.version, metric.c.name))))


def site_reports(connection: Connection, run_id: str) -> tuple[SiteReport, ...]:
    """Return each client's own weight and metrics from the newest committed round, which measured the version before.

    Masked updates have none. A site's metrics are left out if its policy forbids showing them next to other sites'.
    """
    committed = (attempt.c.run == run_id, attempt.c.state == "committed")
    newest = connection.scalar(select(attempt.c.round).where(*committed).order_by(attempt.c.round.desc()).limit(1)) or 0
    query = (
        select(assignment.c.client, arrived.c.weight, arrived.c.metrics, client.c.info)
        .select_from(assignment)
        .join(client)
        .join(arrived, arrived.c.assignment == assignment.c.id)
        .join(attempt, same_attempt())
        .where(*committed, assignment.c.round == newest)
        .where(assignment.c.state == "counted", arrived.c.weight.is_not(None))
        .order_by(assignment.c.client)
    )

    reports: list[SiteReport] = []
    for row in connection.execute(query):
        allows_comparison = AnnouncedPolicy.in_info(row.info).compare_metrics
        totals = with_names({name: (total["sum"], total["count"]) for name, total in (row.metrics or {}).items()})
        means = {name: total / count for name, (total, count) in totals.items() if count and allows_comparison}
        reports.append(
            SiteReport(
                client=row.client, version=newest - 1, weight=row.weight, metrics=means, compare=allows_comparison
            )
        )
    return tuple(reports)


def pieces(first: int, last: int, size: int) -> Iterator[tuple[int, int]]:
    """Split the numbers `first` to `last` into pieces of `size`; yields the first and last number of each."""
    return ((n, min(n + size - 1, last)) for n in range(first, last + 1, size))


def _with_live_details(connection: Connection, run_id: str, view: RoundView) -> RoundView:
    view = _with_answers(connection, run_id, view)
    view = _with_upload_sizes(connection, run_id, view)
    return _with_excused(connection, run_id, view)


def _with_excused(connection: Connection, run_id: str, view: RoundView) -> RoundView:
    """Add the number of the round's earlier attempts that don't count against `cohort.attempts`."""
    if view.attempt <= 1:
        return view
    earlier = (attempt.c.run == run_id, attempt.c.round == view.n, attempt.c.n < view.attempt)
    excused = connection.scalar(select(func.count()).where(*earlier, attempt.c.excused))
    return view.model_copy(update={"excused": excused})


def _with_answers(connection: Connection, run_id: str, view: RoundView) -> RoundView:
    """If the attempt is in a step of secure aggregation, mark the clients that have finished that step."""
    kind = next((kind for kind, state in STATE_FOR_ANSWER.items() if state == view.state), None)
    if kind is None:
        return view
    key = Key(run_id, view.n, view.attempt)
    query = select(assignment.c.client).join(answer).where(*in_attempt(key), answer.c.kind == kind)
    answered = set(connection.scalars(query))
    parts = (part.model_copy(update={"answered": part.client in answered}) for part in view.assignments)
    return view.model_copy(update={"assignments": tuple(parts)})


def _with_upload_sizes(connection: Connection, run_id: str, view: RoundView) -> RoundView:
    """Add the announced sizes of the updates that the attempt's clients are uploading now."""
    uploading = {part.client for part in view.assignments if part.state == "working" and part.phase == "uploading"}
    if not uploading:
        return view
    key = Key(run_id, view.n, view.attempt)
    uploads = select(assignment.c.client, upload.c.size).join(upload, upload.c.assignment == assignment.c.id)
    sizes = {name: size for name, size in connection.execute(uploads.where(*in_attempt(key))) if name in uploading}
    parts = (part.model_copy(update={"size": sizes.get(part.client, 0)}) for part in view.assignments)
    return view.model_copy(update={"assignments": tuple(parts)})


def _round_view(row: RowMapping, assignment_rows: Sequence[RowMapping], *, live_details: bool) -> RoundView:
    """Return a round's view from the rows of its newest attempt and of that attempt's assignments.

    If a client failed after its update was summed, it still counts as part of the version. A simulated round has no
    assignment rows: its clients come from its `world`, the record of simulated time, or else from its version.
    """
    state: Any = row["state"]
    opened_at = utc(row["opened_at"])
    contributors = row["contributors"] or ()
    if assignment_rows:
        included = frozenset(contributors)
        assignments = tuple(
            _assignment_view(part, is_in_version=part["client"] in included, live_details=live_details)
            for part in assignment_rows
        )
    elif row["world"]:
        assignments = worlds.assignment_views(row["world"], opened_at)
    else:
        assignments = tuple(map(_simulated_assignment, contributors))

    return RoundView(
        n=row["round"],
        # Round 0 is stored as "evaluate", which would be shown as the final evaluation.
        kind=row["kind"] if row["round"] else "train",
        attempt=row["n"],
        state=state,
        reason=row["reason"],
        reason_data=row["reason_data"],
        opened_at=opened_at,
        closed_at=utc(row["closed_at"]),
        # Training round n creates version n.
        version=row["round"] if state == "committed" and row["kind"] == "train" else None,
        threshold=row["threshold"],  # the number of shares that unmask the sum; 0 in a plain round
        assignments=assignments,
        world=worlds.world_round(row["world"]) if row["world"] else None,
        simulated_bytes=row["work"]["sent_bytes"] + row["work"]["received_bytes"] if row["work"] else None,
        client_metrics=row["client_metrics"],
    )


def _assignment_view(row: RowMapping, *, is_in_version: bool, live_details: bool) -> AssignmentView:
    """Return an assignment's view."""
    return AssignmentView(
        client=row["client"],
        state="counted" if is_in_version else row["state"],
        phase=row["phase"],
        step=row["step"],
        steps=row["steps"],
        bytes=row["bytes"],
        reason=row["reason"],
        reason_data=row["reason_data"],
        started_at=utc(row["offered_at"]),
        updated_at=utc(row["progress_at"]),
        group=row["group_n"],
        phases=tuple(Phase(name=name, at=utc(at)) for name, at in row["phases"]) if live_details else (),
        heard_at=utc(row["heard_at"]) if live_details else None,  # the last heartbeat
        lost_at=utc(row["lost_at"]) if live_details else None,  # when the coordinator stopped waiting for it
        step_at=utc(row["step_at"]) if live_details else None,
        device=(row["device"] or "") if live_details else "",
    )


@lru_cache(maxsize=100_000)
def _simulated_assignment(client: str) -> AssignmentView:
    """Return a client's part in a simulated round, which has no row: it is over, and the same in every round."""
    return AssignmentView(client=client, state="counted")
