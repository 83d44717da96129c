"""A round's timeline: each client's activities, delays and dropouts."""

import math
from dataclasses import dataclass
from datetime import datetime, timedelta
from statistics import median
from typing import NamedTuple

from markupsafe import Markup

from murmur.protocol.views import AssignmentView, RoundView

from ..charts import gantt
from ..charts.gantt import Mark, Span
from ..text import labels
from ..text.language import _
from ..text.refusals import client_reason_text
from . import summary

QUIET_SHARE = 1 / 3  # after this share of the time that would get a client dropped, its silence and deadline are shown
SLOW_FACTOR = 1.5  # a client is slow after this multiple of the median time that others needed to send their update
NOT_STARTED_S = 20.0  # time after which a client is shown as not started
DOING = {
    "waiting": "Waiting",
    "downloading": "Downloading the model",
    "training": "Training",
    "uploading": "Sending its update",
    "silent": "No contact",
}


@dataclass(frozen=True, kw_only=True, slots=True)
class Row:
    """One client's row in a timeline.

    Attributes:
        assignment: The client's assignment.
        status: Its status as a text and a tone.
        why: An explanation of the status; may be empty.
        bar: A picture of its activities over time.
    """

    assignment: AssignmentView
    status: tuple[str, str]
    why: str
    bar: Markup


@dataclass(frozen=True, kw_only=True, slots=True)
class RoundTimeline:
    """The rows of a round's timeline, and a picture of their common time axis."""

    rows: list[Row]
    scale: Markup


@dataclass(frozen=True, kw_only=True, slots=True)
class _Clock:
    """The time axis of a round, in seconds since its cohort was selected.

    Attributes:
        start: When the cohort was selected.
        now_s: The current time, or the end of the round if it has ended.
        is_open: Whether the round is still in progress.
    """

    start: datetime
    now_s: float
    is_open: bool
    has_deadlines: bool  # for silent clients; while they train, the round waits for the others first

    def seconds(self, time: datetime) -> float:
        """Return the position of a time on the axis; 0 for a time before its start."""
        return max((time - self.start).total_seconds(), 0.0)


class _Bar(NamedTuple):
    """A client's spans and marks, and how far the axis must reach to show those in the future (0 without any)."""

    spans: list[Span]
    marks: list[Mark]
    reach_s: float


def timeline(round: RoundView, now: datetime, *, patience_s: float | None, secure: bool) -> RoundTimeline:
    """Return a round's timeline, with a status and a bar for at most `summary.TABLE_CLIENTS` clients.

    Args:
        round: The round, in progress or ended.
        now: The current time.
        patience_s: How long a client may be silent before it is dropped. None if the run is paused, so that there are
            no deadlines.
        secure: Whether the run uses secure aggregation, which changes the words for a client's status.
    """
    patience_s = math.inf if patience_s is None else patience_s
    assignments = summary.shown_clients(round)
    clock = _make_clock(round, now)
    typical_s = _median_time_to_send_s(round, clock)

    # All bars share one axis, so its length must be known before the first is drawn.
    bars = [_lay_out_bar(assignment, clock, patience_s) for assignment in assignments]
    axis_end_s = max([0.1, clock.now_s, *(bar.reach_s for bar in bars)])

    rows: list[Row] = []
    for assignment, bar in zip(assignments, bars, strict=True):
        status, explanation = _describe_status(
            assignment, clock, typical_s, patience_s, secure=secure, evaluate=round.kind == "evaluate"
        )
        status_text, _tone = status
        activities = ", ".join(dict.fromkeys(span.title for span in bar.spans)) or _("nothing heard yet")
        label = _("{client}: {told}. {said}", client=assignment.client, told=activities, said=status_text)
        picture = gantt.bar(bar.spans, bar.marks, end=axis_end_s, label=label)
        rows.append(Row(assignment=assignment, status=status, why=explanation, bar=picture))
    return RoundTimeline(rows=rows, scale=gantt.scale(end=axis_end_s))


def _make_clock(round: RoundView, now: datetime) -> _Clock:
    start_times = (assignment.started_at for assignment in round.assignments if assignment.started_at)
    start = min(start_times, default=round.opened_at)
    end = round.closed_at or now
    if round.world:  # in a simulated world, the clients' times are simulated and count from `opened_at`
        end = round.opened_at + timedelta(seconds=round.world.seconds)
    return _Clock(
        start=start,
        now_s=max((end - start).total_seconds(), 0.0),
        is_open=round.closed_at is None,
        has_deadlines=round.n == 0 or round.state != "collecting",
    )


def _median_time_to_send_s(round: RoundView, clock: _Clock) -> float | None:
    """Return the median time that clients needed to send their update; None until half of the cohort has."""
    sent_times = [_sent_at(assignment) for assignment in round.assignments]
    durations_s = [clock.seconds(time) for time in sent_times if time]
    if durations_s and 2 * len(durations_s) >= len(round.assignments):
        return median(durations_s)
    return None


def _sent_at(assignment: AssignmentView) -> datetime | None:
    return next((phase.at for phase in assignment.phases if phase.name == "sent"), None)


def _lay_out_bar(assignment: AssignmentView, clock: _Clock, patience_s: float) -> _Bar:
    """Lay out what a client has done so far and, if it is still at work, what is expected.

    The future has up to two parts: the estimated rest of its training, and its deadline if it is silent.
    """
    spans = _activity_spans(assignment, clock, patience_s)
    marks = _outcome_marks(assignment, clock)
    reach_s = 0.0
    if not clock.is_open or assignment.state not in ("offered", "working"):
        return _Bar(spans, marks, reach_s)

    training_end_s = _estimate_training_end_s(assignment, clock)
    if training_end_s is not None:
        title = _("about {span} more", span=labels.span(training_end_s - clock.now_s))
        spans.append(Span(kind="rest", since=clock.now_s, until=training_end_s, title=title))
        reach_s = training_end_s

    last_contact_s = _last_contact_s(assignment, clock)
    if clock.has_deadlines and clock.now_s - last_contact_s > patience_s * QUIET_SHARE:
        deadline_s = last_contact_s + patience_s
        marks.append(Mark(kind="deadline", at=deadline_s, title=_("Will be dropped then without contact")))
        reach_s = max(reach_s, deadline_s * 1.01)
    return _Bar(spans, marks, reach_s)


def _activity_spans(assignment: AssignmentView, clock: _Clock, patience_s: float) -> list[Span]:
    """Return a span for each phase that a client reported before it had sent its update.

    A phase lasts until the next one begins, and the last until now or until the client was lost. A long silence at the
    end gets a span of its own. An infinite `patience_s` means that the run is paused.
    """
    lost_s = _lost_s(assignment, clock)
    phases = assignment.phases
    if not phases and assignment.state in ("offered", "dropped"):
        kind = "waiting" if math.isinf(patience_s) else "silent"
        return [_make_span(kind, start_s=0.0, end_s=clock.now_s if lost_s is None else lost_s)]

    spans: list[Span] = []
    for i, phase in enumerate(phases):
        if phase.name == "sent":
            break

        start_s = clock.seconds(phase.at)
        if i + 1 < len(phases):
            spans.append(_make_span(phase.name, start_s, clock.seconds(phases[i + 1].at)))
            continue

        end_s = clock.now_s if lost_s is None else min(clock.now_s, lost_s)
        last_contact_s = _last_contact_s(assignment, clock)
        if assignment.state in ("dropped", "working") and end_s - last_contact_s > patience_s * QUIET_SHARE:
            silent_from_s = max(last_contact_s, start_s)
            spans.append(_make_span(phase.name, start_s, silent_from_s))
            spans.append(_make_span("silent", silent_from_s, end_s))
        else:
            spans.append(_make_span(phase.name, start_s, end_s))
    return spans


def _outcome_marks(assignment: AssignmentView, clock: _Clock) -> list[Mark]:
    """Return marks for when a client's update arrived, and for a client that was late or lost."""
    marks: list[Mark] = []
    sent_at = _sent_at(assignment)
    if sent_at is not None:
        sent_s = clock.seconds(sent_at)
        marks.append(
            Mark(kind="sent", at=sent_s, title=_("Update received after {span}", span=labels.format_duration(sent_s)))
        )

    if assignment.late:
        marks.append(Mark(kind="late", at=clock.now_s, title=_("The round had closed")))
    elif assignment.lost:
        lost_s = _lost_s(assignment, clock)
        if lost_s is None:
            lost_s = clock.now_s
        state_text, _tone = labels.ASSIGNMENT[assignment.state]
        title = _("{said} after {span}", said=state_text, span=labels.format_duration(lost_s))
        marks.append(Mark(kind="lost", at=lost_s, title=title))
    return marks


def _make_span(kind: str, start_s: float, end_s: float) -> Span:
    activity = _(DOING[kind]) if kind in DOING else kind.capitalize()
    title = _("{doing} for {span}", doing=activity, span=labels.format_duration(end_s - start_s))
    return Span(kind=kind, since=start_s, until=end_s, title=title)


def _lost_s(assignment: AssignmentView, clock: _Clock) -> float | None:
    """Return when a client failed or was dropped; None if it was not, or the time is unknown."""
    if assignment.state == "failed" and assignment.updated_at:
        return clock.seconds(assignment.updated_at)
    return clock.seconds(assignment.lost_at) if assignment.lost_at else None


def _last_contact_s(assignment: AssignmentView, clock: _Clock) -> float:
    times = (assignment.heard_at, assignment.updated_at, assignment.started_at)
    return clock.seconds(max((time for time in times if time), default=clock.start))


def _estimate_training_end_s(assignment: AssignmentView, clock: _Clock) -> float | None:
    """Estimate when a client's training ends, from its pace so far.

    Returns:
        None if the client is not training, if its pace is unknown, or if the estimate is in the past or would make the
        axis ten times as long.
    """
    started_at = next((phase.at for phase in reversed(assignment.phases) if phase.name == "training"), None)
    is_midway = assignment.phase == "training" and 0 < assignment.step < assignment.steps
    if not is_midway or started_at is None or not assignment.updated_at:
        return None

    spent_s = (assignment.updated_at - started_at).total_seconds()
    end_s = clock.seconds(started_at) + spent_s * assignment.steps / assignment.step
    if spent_s > 0 and clock.now_s < end_s < 10 * max(clock.now_s, 1.0):
        return end_s
    return None


def _describe_status(
    assignment: AssignmentView,
    clock: _Clock,
    typical_s: float | None,
    patience_s: float,
    *,
    secure: bool,
    evaluate: bool,
) -> tuple[tuple[str, str], str]:
    """Describe a client's status, with a warning if it is expected to work but is silent, has not started or is slow.

    Args:
        assignment: The client's part in the round.
        clock: The round's time axis.
        typical_s: The median time that other clients needed to send their update; None if too few have.
        patience_s: How long a client may be silent. It is infinite while the run is paused, and nothing is warned of.
        secure: Whether the run uses secure aggregation.
        evaluate: Whether the round is an evaluation.

    Returns:
        The status as a text and a tone, and an explanation that may be empty.
    """
    status = labels.assignment(assignment, secure=secure, evaluate=evaluate)
    if assignment.late:
        return status, _("Its work was complete. It will be invited again.")

    reason = client_reason_text(assignment.why) if assignment.reason else ""
    if not clock.is_open or assignment.state not in ("offered", "working"):
        return status, reason

    silent_s = clock.now_s - _last_contact_s(assignment, clock)
    if silent_s > patience_s * QUIET_SHARE:
        left_s = max(patience_s - silent_s, 0)
        no_contact = _("No contact for {span}", span=labels.span(silent_s))
        if not clock.has_deadlines:
            return (no_contact, "warn"), _("It is dropped only once the others have finished.")
        return (no_contact, "warn"), _("Will be dropped in {span} without contact.", span=labels.span(left_s))

    if math.isinf(patience_s):
        return status, reason

    has_only_waited = not assignment.answered and {phase.name for phase in assignment.phases} == {"waiting"}
    if clock.now_s > NOT_STARTED_S and has_only_waited:
        return (_("Not started"), "warn"), _("Its site may need to approve the run first, on its own page.")

    if typical_s is not None and clock.now_s > SLOW_FACTOR * typical_s:
        status_text, _tone = status
        return (status_text, "warn"), _(
            "Slower than the others, which took {span}.", span=labels.format_duration(typical_s)
        )
    return status, reason
