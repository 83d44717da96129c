"""Views of a run's rounds and metrics.

They read only the requested ones, because a run may have thousands of rounds.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any

from sqlalchemy import Connection, RowMapping, and_, func, select

from murmur.protocol.messages import COMPARE, ROUNDS
from murmur.protocol.views import AssignmentView, MetricPoint, Phase, RoundView, SiteReport

from ..attempts import WANTS, same_attempt
from ..sql.times import utc
from ..tables import answer, assignment, attempt, client, metric, round_, upload, version
from ..tables import update as arrived
from . import worlds
from .outlines import point_of

_SHOWN = [
    assignment.c[name]
    for name in ("round", "client", "state", "phase", "step", "steps", "bytes", "reason", "reason_data")
    + ("offered_at", "progress_at", "group_n")
]
_TIMED = [*_SHOWN, *(assignment.c[name] for name in ("phases", "heard_at", "lost_at"))]


def newest_round(c: Connection, run_id: str) -> int:
    """The number of a run's newest round; 0 if it has none."""
    return c.scalar(select(func.max(round_.c.n)).where(round_.c.run == run_id)) or 0


def rounds_between(c: Connection, run_id: str, first: int, last: int, *, timed: bool = False) -> tuple[RoundView, ...]:
    """The newest attempts of the rounds `first` to `last`, oldest first.

    timed: include each client's activities with their times, and whether it has finished the current step of secure
    aggregation.
    """
    newest = and_(attempt.c.run == round_.c.run, attempt.c.round == round_.c.n, attempt.c.n == round_.c.attempt)
    opened = select(attempt, round_.c.kind, round_.c.simulation["world"].label("world"), version.c.contributors)
    opened = opened.join(round_, newest)
    opened = opened.outerjoin(version, and_(version.c.run == round_.c.run, version.c.n == round_.c.n))
    opened = opened.where(round_.c.run == run_id, round_.c.n.between(first, last)).order_by(round_.c.n)
    current = and_(
        round_.c.run == assignment.c.run, round_.c.n == assignment.c.round, round_.c.attempt == assignment.c.attempt
    )
    mine = select(*(_TIMED if timed else _SHOWN)).join(round_, current)
    mine = mine.where(assignment.c.run == run_id, assignment.c.round.between(first, last)).order_by(assignment.c.client)
    parts: dict[int, list[RowMapping]] = {}
    for row in c.execute(mine).mappings():
        parts.setdefault(row["round"], []).append(row)
    found = [_round(a, parts.get(a["round"], ()), timed=timed) for a in c.execute(opened).mappings()]
    if timed:
        found = [_with_excused(c, run_id, _with_sizes(c, run_id, _with_answers(c, run_id, r))) for r in found]
    return tuple(found)


def metrics_between(c: Connection, run_id: str, first: int, last: int) -> tuple[MetricPoint, ...]:
    """All metrics of the versions `first` to `last`, ordered by version."""
    query = select(metric).where(metric.c.run == run_id, metric.c.version.between(first, last))
    return tuple(map(point_of, c.execute(query.order_by(metric.c.version, metric.c.name))))


def site_reports(c: Connection, run_id: str) -> tuple[SiteReport, ...]:
    """What the clients of the newest committed round said of themselves; it measured the version before it."""
    committed = (attempt.c.run == run_id, attempt.c.state == "committed")
    newest = c.scalar(select(attempt.c.round).where(*committed).order_by(attempt.c.round.desc()).limit(1)) or 0
    query = select(assignment.c.client, arrived.c.weight, arrived.c.metrics, client.c.info)
    query = query.select_from(assignment).join(client)
    query = query.join(arrived, arrived.c.assignment == assignment.c.id).order_by(assignment.c.client)
    query = query.join(attempt, same_attempt()).where(*committed, assignment.c.round == newest)
    found: list[SiteReport] = []
    for row in c.execute(query.where(assignment.c.state == "counted", arrived.c.weight.is_not(None))):
        knows = row.info.get("knows", ())
        hidden = ROUNDS in knows and COMPARE not in knows  # the policy came in the same release as ROUNDS
        means = {n: m["sum"] / m["count"] for n, m in (row.metrics or {}).items() if m["count"] and not hidden}
        found.append(
            SiteReport(
                client=row.client, version=newest - 1, weight=row.weight, metrics=means, compare=COMPARE in knows
            )
        )
    return tuple(found)


def pieces(first: int, last: int, size: int) -> Iterator[tuple[int, int]]:
    """Split the numbers `first` to `last` into pieces of `size`; yields the first and last number of each."""
    return ((n, min(n + size - 1, last)) for n in range(first, last + 1, size))


def _with_excused(c: Connection, run_id: str, of: RoundView) -> RoundView:
    earlier = (attempt.c.run == run_id, attempt.c.round == of.n, attempt.c.n < of.attempt, attempt.c.excused)
    return of.model_copy(update={"excused": c.scalar(select(func.count()).where(*earlier))}) if of.attempt > 1 else of


def _with_answers(c: Connection, run_id: str, of: RoundView) -> RoundView:
    """The attempt; in a step of secure aggregation, with the clients that have finished it."""
    kind = next((kind for kind, state in WANTS.items() if state == of.state), None)
    if kind is None:
        return of
    here = (assignment.c.run == run_id, assignment.c.round == of.n, assignment.c.attempt == of.attempt)
    said = set(c.scalars(select(assignment.c.client).join(answer).where(*here, answer.c.kind == kind)))
    parts = (a.model_copy(update={"answered": a.client in said}) for a in of.assignments)
    return of.model_copy(update={"assignments": tuple(parts)})


def _with_sizes(c: Connection, run_id: str, of: RoundView) -> RoundView:
    """The attempt with how large the updates are that its clients upload just now."""
    sending = {a.client for a in of.assignments if a.state == "working" and a.phase == "uploading"}
    if not sending:
        return of
    here = (assignment.c.run == run_id, assignment.c.round == of.n, assignment.c.attempt == of.attempt)
    offered = select(assignment.c.client, upload.c.size).join(upload, upload.c.assignment == assignment.c.id)
    sizes = {client: size for client, size in c.execute(offered.where(*here)) if client in sending}
    parts = (a.model_copy(update={"size": sizes.get(a.client, 0)}) for a in of.assignments)
    return of.model_copy(update={"assignments": tuple(parts)})


def _round(a: RowMapping, parts: Sequence[RowMapping], *, timed: bool) -> RoundView:
    """A round's view. If a client failed after its update was summed, it still counts as part of the version."""
    state: Any = a["state"]
    opened_at = utc(a["opened_at"])
    contributors = a["contributors"] or ()
    included = frozenset(contributors)
    assignments = tuple(_part(p, counted=p["client"] in included, timed=timed) for p in parts)
    if not assignments:
        assignments = worlds.parts(a["world"], opened_at) if a["world"] else tuple(map(_virtual, contributors))
    return RoundView(
        n=a["round"],
        kind=a["kind"] if a["round"] else "train",  # "evaluate" would be shown as the final evaluation
        attempt=a["n"],
        state=state,
        reason=a["reason"],
        reason_data=a["reason_data"],
        opened_at=opened_at,
        closed_at=utc(a["closed_at"]),
        version=a["round"] if state == "committed" and a["kind"] == "train" else None,
        threshold=a["threshold"],
        assignments=assignments,
        world=worlds.lived(a["world"]) if a["world"] else None,
    )


def _part(p: RowMapping, *, counted: bool, timed: bool) -> AssignmentView:
    return AssignmentView(
        client=p["client"],
        state="counted" if counted else p["state"],
        phase=p["phase"],
        step=p["step"],
        steps=p["steps"],
        bytes=p["bytes"],
        reason=p["reason"],
        reason_data=p["reason_data"],
        started_at=utc(p["offered_at"]),
        updated_at=utc(p["progress_at"]),
        group=p["group_n"],
        phases=tuple(Phase(name=name, at=utc(at)) for name, at in p["phases"]) if timed else (),
        heard_at=utc(p["heard_at"]) if timed else None,
        lost_at=utc(p["lost_at"]) if timed else None,
    )


@lru_cache(maxsize=100_000)
def _virtual(client: str) -> AssignmentView:
    """A client's part in a simulated round, of which there is no row: it is over, and the same in every round."""
    return AssignmentView(client=client, state="counted")
