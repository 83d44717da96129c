"""Alerts derived from runs, clients and the newest events, newest first."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime

from murmur.protocol.reasons import EXCUSES, SLOWNESS
from murmur.protocol.views import ClientView, EventView, RoundView, RunDetail, RunView

from ..run import attention
from ..text import labels, refusals
from ..text.events import describe_event
from ..text.language import _
from ..text.reasons import translate_reason

BUDGET_ALERT_SHARE = 0.8  # of a run's privacy budget
DROPOUT_ALERT_SHARE = 1 / 3  # of a round's clients


@dataclass(frozen=True, kw_only=True, slots=True)
class Alert:
    """A problem that the overview points out.

    Attributes:
        text: Its text.
        tone: "warn" or "bad".
        run: The run that it is about, if any.
        at: When it began, if that is known.
        incident: A key that alerts about the same incident share, so that they are merged; None if it stands alone.
        more: Further lines about it.
        past: Whether it is about a past event, and can therefore be dismissed.
    """

    text: str
    tone: str
    run: RunView | None = None
    at: datetime | None = None
    incident: object = None
    more: tuple[str, ...] = ()
    past: bool = False


def alerts(
    running: Sequence[RunDetail],
    runs: Sequence[RunView],
    clients: Iterable[ClientView],
    events: Sequence[EventView],
    notices: Sequence[str] = (),
    *,
    now: datetime | None = None,
) -> list[Alert]:
    """Return the alerts for the overview: current conditions first, then past events.

    Args:
        running: The runs in progress.
        runs: The runs that the events are about.
        clients: All clients.
        events: Those since the last dismissal of alerts, newest last.
        notices: The coordinator's warnings for its operator.
        now: The current time. Without it, silent clients cause no alert.
    """
    offline = {client.id: client for client in clients if client.state == "active" and not client.online}
    run_alerts = [alert for detail in running for alert in _current_alerts(detail, offline, now)]

    sentences = [translate_reason(notice) for notice in notices]
    current = [Alert(text=sentence[:1].upper() + sentence[1:], tone="warn") for sentence in sentences]
    current += run_alerts
    if offline:
        current.append(_offline_alert(list(offline.values())))

    runs_by_id = {run.id: run for run in runs}
    past = [replace(alert, past=True) for alert in _past_alerts(events, runs_by_id)]

    return _merge_by_incident([*current, *past])


def _offline_alert(offline: Sequence[ClientView]) -> Alert:
    """Return one alert about all offline clients, with whom to contact at up to three of them."""
    text = _("Offline: {clients}", clients=refusals.names([client.full_name for client in offline]))
    contacts = tuple(f"{client.full_name}: {client.contact}" for client in offline if client.contact)
    return Alert(text=text, tone="warn", more=contacts[:3])


def _merge_by_incident(all_alerts: Iterable[Alert]) -> list[Alert]:
    """Keep the first alert about each incident, and give it the texts of the others and the worst of their tones."""
    merged: dict[object, Alert] = {}
    for i, alert in enumerate(all_alerts):
        key = i if alert.incident is None else alert.incident
        if first := merged.get(key):
            tone = "bad" if "bad" in (first.tone, alert.tone) else "warn"
            merged[key] = replace(first, tone=tone, more=(*first.more, alert.text))
        else:
            merged[key] = alert
    return list(merged.values())


def _current_alerts(detail: RunDetail, offline: dict[str, ClientView], now: datetime | None) -> Iterable[Alert]:
    """Yield the problems that a run in progress has now: with its state, metrics, privacy budget and current round.

    `offline` has the approved clients that are offline, by id.
    """
    run = detail.run
    if run.paused_by == "":  # by the coordinator itself, for example because of a full disk
        yield Alert(text=labels.first_sentence(labels.reason_of(run)), tone="bad", run=run)

    for name, value in run.latest.items():
        if not math.isfinite(value):
            text = _("{metric} of version {n} is not a number", metric=labels.metric(name), n=run.version)
            yield Alert(text=text, tone="bad", run=run)

    spent = run.privacy
    if spent and spent.budget and spent.value is not None and spent.value >= BUDGET_ALERT_SHARE * spent.budget:
        text = _(
            "{share:.0%} of the privacy budget is spent: epsilon {value:.3g} of {budget:g}",
            share=spent.value / spent.budget,
            value=spent.value,
            budget=spent.budget,
        )
        yield Alert(text=text, tone="warn", run=run)

    if detail.current is not None:
        yield from _round_alerts(run, detail.current, offline, now)


def _round_alerts(
    run: RunView, round: RoundView, offline: dict[str, ClientView], now: datetime | None
) -> Iterable[Alert]:
    """Yield alerts about the clients of a run's current round that are offline, are silent or have dropped out.

    They all belong to one incident, so the page shows them together. `offline` has the offline clients by id.
    """
    round_name = labels.in_round(round.n, is_final_evaluation=round.kind == "evaluate")
    incident = (run.id, round.n)

    offline_at_work = [
        assignment.client
        for assignment in round.assignments
        if assignment.state in ("offered", "working") and assignment.client in offline
    ]
    for client in offline_at_work[:3]:
        text = _("{client} is offline in the middle of {round}", client=client, round=round_name)
        yield Alert(text=text, tone="bad", run=run, at=offline[client].seen_at, incident=incident)

    if now and not offline_at_work:
        wait = attention.waiting(run, round, now)
        if wait and wait.since:  # only a wait for silent clients has this time
            text = _("No contact with {client} in {round}", client=wait.who, round=round_name)
            yield Alert(text=text, tone="warn", run=run, at=wait.since, incident=incident)

    # A client is excused if it left for a reason that is no failure, such as the end of its working hours.
    dropouts = [
        assignment.client
        for assignment in round.assignments
        if assignment.lost and not (assignment.late or assignment.excused)
    ]
    if dropouts and len(dropouts) > DROPOUT_ALERT_SHARE * len(round.assignments):
        text = _(
            "{lost} of {asked} sites dropped out of {round}",
            lost=len(dropouts),
            asked=len(round.assignments),
            round=round_name,
        )
        yield Alert(text=text, tone="warn", run=run, incident=incident)


def _past_alerts(events: Sequence[EventView], runs: dict[str, RunView]) -> Iterable[Alert]:
    """Yield alerts about failed runs, attempts and trackers, and about lost clients, newest first.

    `events` has the newest last, and `runs` has their runs by id. All alerts about a failed run are one incident. In
    other runs, each round is an incident.
    """
    planned_rounds = {id: run.recipe.total_rounds for id, run in runs.items()}
    failed_runs = {event.run for event in events if event.kind == "run" and event.data.get("state") == "failed"}

    for group in _group_failures(events):
        event = group[0]
        if len(group) > 1:  # several lost clients: let the newest event name them all
            clients = refusals.names([loss.data["client"] for loss in reversed(group)])
            event = event.model_copy(update={"data": event.data | {"client": clients}})

        if event.kind == "sink":  # about a tracker
            incident = None
        elif event.run in failed_runs:
            incident = (event.run, None)
        else:
            incident = (event.run, event.data.get("round"))

        run = runs.get(event.run or "")
        text = describe_event(event, planned_rounds)[0]
        if run and run.state == "failed" and run.cause and event.kind == "run":
            text = _("Run failed at {cause}", cause=labels.headline(run))

        tone = "warn" if event.kind == "client" or event.data.get("state") == "rejected" else "bad"
        yield Alert(text=text, tone=tone, run=run, at=event.at, incident=incident)


def _group_failures(events: Sequence[EventView]) -> Iterable[list[EventView]]:
    """Return the failures among the events in groups that get one alert each, all newest first.

    Clients that one attempt lost for the same reason form a group, and every other failure is alone in its group. If a
    run lost a client repeatedly for the same reason, only the newest loss counts.
    """
    groups: dict[object, list[EventView]] = {}
    seen_losses: set[object] = set()
    for event in _select_failures(events):
        loss = (event.run, event.data.get("client") or event.id, event.data.get("reason"))
        if loss in seen_losses:
            continue
        seen_losses.add(loss)

        circumstances = (event.run, *(event.data.get(name) for name in ("state", "round", "attempt", "reason")))
        group_key = circumstances if event.kind == "client" else event.id
        groups.setdefault(group_key, []).append(event)
    return groups.values()


def _select_failures(events: Sequence[EventView]) -> Iterable[EventView]:
    """Yield the events that report a failure, newest first. `events` has the newest last.

    Failures are failed runs, attempts and trackers, and lost clients. For a failed run, only the run's failure and the
    clients lost in its last attempt are reported. A tracker (a "sink") is reported for every event that it rejected,
    but for a failure only if that is its newest state.
    """
    last_attempts: dict[str | None, object] = {}  # by failed run, the attempt that ended it; None until that is found
    seen_trackers: set[object] = set()
    for event in reversed(events):
        state = event.data.get("state")
        attempt = (event.data.get("round"), event.data.get("attempt"))

        if event.kind == "sink":
            if state == "rejected":
                yield event
            else:
                if state == "failed" and event.data["sink"] not in seen_trackers:
                    yield event
                seen_trackers.add(event.data["sink"])
        elif event.kind == "run" and state == "failed":
            last_attempts.setdefault(event.run, None)
            yield event
        # An excused attempt does not count against the run's limit of attempts, and causes no alert.
        elif event.kind == "phase" and state == "failed" and not event.data.get("excused"):  # a failed attempt
            if event.run not in last_attempts:
                yield event
            elif last_attempts[event.run] is None:
                last_attempts[event.run] = attempt
        elif _is_unexcused_loss(event):
            is_relevant = event.run not in last_attempts or last_attempts[event.run] == attempt
            if is_relevant:
                yield event


def _is_unexcused_loss(event: EventView) -> bool:
    """Return whether an event reports a client that failed or was dropped, and was neither late nor excused."""
    is_loss = event.kind == "client" and event.data.get("state") in ("failed", "dropped")
    return is_loss and event.why.code not in SLOWNESS | EXCUSES
