"""Alerts derived from runs, clients and the newest events, newest first."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime

from murmur.protocol.reasons import EXCUSES, Why
from murmur.protocol.views import ClientView, EventView, RunDetail, RunView

from ..run import attention
from ..text import labels, refusals
from ..text.language import _
from ..text.reasons import told

MOST = 8
BUDGET = 0.8  # share of a run's privacy budget
LOST = 1 / 3  # share of a round's clients


@dataclass(frozen=True, kw_only=True, slots=True)
class Alert:
    """One incident, with its tone (warn or bad), its run, and since when, if known.

    incident: what alerts about the same incident have in common. more: what else is known about it.
    """

    said: str
    tone: str
    run: RunView | None = None
    at: datetime | None = None
    incident: object = None
    more: tuple[str, ...] = ()
    past: bool = False  # it can be dismissed


def alerts(
    running: Sequence[RunDetail],
    runs: Sequence[RunView],
    clients: Iterable[ClientView],
    events: Sequence[EventView],
    notices: Sequence[str] = (),
    *,
    now: datetime | None = None,
) -> list[Alert]:
    """At most `MOST` alerts: current conditions first, then past events. events: newest last."""
    offline = {c.id: c for c in clients if c.state == "active" and not c.online}
    found = [alert for detail in running for alert in _standing(detail, offline, now)]
    by_id = {r.id: r for r in runs}
    sentences = [told(text) for text in notices]
    found = [Alert(said=said[:1].upper() + said[1:], tone="warn") for said in sentences] + found
    if offline:
        text = _("Offline: {clients}", clients=refusals.names([c.title for c in offline.values()]))
        found.append(
            Alert(
                said=text, tone="warn", more=tuple(f"{c.title}: {c.contact}" for c in offline.values() if c.contact)[:3]
            )
        )
    dismissed = max((e.id for e in events if e.data.get("action") == "alerts dismissed"), default=0)
    past = _happened([e for e in events if e.id > dismissed], by_id)
    return _joined([*found, *(replace(alert, past=True) for alert in past)])[:MOST]


def _joined(found: Iterable[Alert]) -> list[Alert]:
    """One alert for each incident: the first one, with what the others say."""
    rows: dict[object, Alert] = {}
    for i, alert in enumerate(found):
        key = i if alert.incident is None else alert.incident
        if first := rows.get(key):
            tone = "bad" if "bad" in (first.tone, alert.tone) else "warn"
            alert = replace(first, tone=tone, more=(*first.more, alert.said))
        rows[key] = alert
    return list(rows.values())


def _standing(detail: RunDetail, offline: dict[str, ClientView], now: datetime | None) -> Iterable[Alert]:
    """Current problems of a run."""
    run = detail.run
    current = detail.current
    if run.paused_by == "":  # by the coordinator itself, for example because of a full disk
        yield Alert(said=labels.first_sentence(labels.reason_of(run)), tone="bad", run=run)
    for name, value in run.latest.items():
        if not math.isfinite(value):
            said = _("{metric} of version {n} is not a number", metric=labels.metric(name), n=run.version)
            yield Alert(said=said, tone="bad", run=run)
    spent = run.privacy
    if spent and spent.budget and spent.value is not None and spent.value >= BUDGET * spent.budget:
        said = _(
            "{share:.0%} of the privacy budget is spent: epsilon {value:.3g} of {budget:g}",
            share=spent.value / spent.budget,
            value=spent.value,
            budget=spent.budget,
        )
        yield Alert(said=said, tone="warn", run=run)
    if current is None:
        return
    here = labels.in_round(current.n, final=current.kind == "evaluate")
    gone = [a.client for a in current.assignments if a.state in ("offered", "working") and a.client in offline]
    for name in gone[:3]:
        yield Alert(
            said=_("{client} is offline in the middle of {round}", client=name, round=here),
            tone="bad",
            run=run,
            at=offline[name].seen_at,
            incident=(run.id, current.n),
        )
    if now and not gone and (wait := attention.waiting(run, current, now)) and wait.since:
        said = _("No contact with {client} in {round}", client=wait.who, round=here)
        yield Alert(said=said, tone="warn", run=run, at=wait.since, incident=(run.id, current.n))
    lost = [a.client for a in current.assignments if a.lost and not (a.late or a.excused)]
    if lost and len(lost) > LOST * len(current.assignments):
        said = _(
            "{lost} of {asked} clients dropped out of {round}",
            lost=len(lost),
            asked=len(current.assignments),
            round=here,
        )
        yield Alert(said=said, tone="warn", run=run, incident=(run.id, current.n))


def _happened(events: Sequence[EventView], runs: dict[str, RunView]) -> Iterable[Alert]:
    """Failed runs, attempts and trackers, and lost clients, newest first."""
    planned = {id: r.rounds for id, r in runs.items()}
    failed = {e.run for e in events if e.kind == "run" and e.data.get("state") == "failed"}
    alike: dict[object, list[EventView]] = {}  # clients of one round that were lost for one reason are one alert
    known: set[object] = set()  # who is lost in each round for the same reason is told of the last one
    for e in _failures(events):
        loss = (e.run, e.data.get("client") or e.id, e.data.get("reason"))
        if loss in known:
            continue
        known.add(loss)
        facts = (e.run, *(e.data.get(name) for name in ("state", "round", "attempt", "reason")))
        alike.setdefault(facts if e.kind == "client" else e.id, []).append(e)
    for last, *more in alike.values():
        names = refusals.names([e.data["client"] for e in reversed((last, *more))]) if more else ""
        told = last.model_copy(update={"data": last.data | {"client": names}}) if more else last
        incident = None if last.kind == "sink" else (last.run, None if last.run in failed else last.data.get("round"))
        tone = "warn" if last.kind == "client" or last.data.get("state") == "rejected" else "bad"
        run = runs.get(last.run or "")
        said = labels.event(told, planned)[0]
        if run and run.state == "failed" and run.cause and last.kind == "run":
            said = _("Run failed at {cause}", cause=labels.headline(run))
        yield Alert(said=said, tone=tone, run=run, at=last.at, incident=incident)


def _failures(events: Sequence[EventView]) -> Iterable[EventView]:
    """Failures, newest first. For a failed run, only the failure and the clients lost in its last attempt."""
    last: dict[str | None, object] = {}  # the attempt that ended a run, None until its event is found
    trackers: set[object] = set()  # trackers already handled: only the newest state counts
    for e in reversed(events):
        state = e.data.get("state")
        attempt = (e.data.get("round"), e.data.get("attempt"))
        lost = e.kind == "client" and state in ("failed", "dropped") and e.why.code not in {Why.LATE, *EXCUSES}
        if e.kind == "sink":
            if state == "rejected" or (state == "failed" and e.data["sink"] not in trackers):
                yield e
            if state != "rejected":
                trackers.add(e.data["sink"])
        elif e.kind == "run" and state == "failed":
            last.setdefault(e.run, None)
            yield e
        elif e.kind == "phase" and state == "failed" and not e.data.get("excused"):
            if e.run not in last:
                yield e
            else:
                last[e.run] = last[e.run] or attempt
        elif lost and last.get(e.run, attempt) == attempt:
            yield e
