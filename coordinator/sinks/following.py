"""Exports events to sinks: derives metrics from events, and stores each sink's position."""

import json
import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Protocol

from murmur.protocol.errors import BadRequest, MurmurError, NotFound, OperatorError, Unavailable
from murmur.protocol.messages import OF_TRAINING
from murmur.protocol.system.files import write_json
from murmur.protocol.views import OVER, EventView, RunDetail, RunView, VersionView

log = logging.getLogger(__name__)

POLL_S = 1.0  # between two reads of the event log
MAX_BACKOFF_S = 60.0  # the longest wait after consecutive failures
MAX_DOUBLINGS = 30  # of that wait; a float can't hold 2**1024
BATCH = 200  # events that are sent before a sink's position is stored
REJECTION_REPORT_S = 3600.0  # minimum time between two reports that a tracker rejects events
FAILURES_PER_REPORT = 60  # consecutive failures after which one is reported again: about an hour
FAILURES_UNTIL_STUCK = 10  # failures after which later events no longer wait for the failing one: about six minutes


class LeftOut(BadRequest):
    """A sink has accepted an event, except for a part that its server cannot store."""


class Source(Protocol):
    """The event log and its runs: a coordinator's `Service`, or a `murmur.Client`."""

    def events(self, after: int, run: str | None = None) -> list[EventView]: ...

    def run(self, id: str, /, *, rounds: int | None = None, before: int | None = None) -> RunDetail: ...

    def versions(self, run: str | None = None) -> list[VersionView]: ...


class Sink(Protocol):
    """A tracker. Its methods may raise; the events are then repeated, so handling must be idempotent.

    BadRequest means that an event will never be accepted, so it is skipped. Unavailable may have the fact
    `retry_after_s`, or `unreachable` if no other event would be accepted either.
    """

    def event(self, event: EventView) -> None:
        """Handle an event. This is called for every event, before any of the methods that are derived from it."""
        ...

    def began(self, run: RunView) -> None:
        """Handle the start of a run, and again if a site creates its first model."""
        ...

    def measured(self, run: RunView, version: int, at: datetime, values: Mapping[str, float]) -> None:
        """Handle some metrics of a version. A version's metrics arrive in several calls."""
        ...

    def ended(self, run: RunView, version: VersionView | None, model: Callable[[Path], None]) -> None:
        """Handle the end of a run. `version` is its newest, and `model` writes that version's file to a path."""
        ...

    def flush(self) -> None:
        """Return when all previous events are durable."""
        ...

    def close(self) -> None: ...


Pull = Callable[[str, Path], None]  # writes the blob of this SHA-256 to a file


class ReportFailure(Protocol):
    """A function that logs why a sink fails, with an empty `why` once it works again.

    With `rejected`, `why` is the reason why the sink has rejected an event permanently.
    """

    def __call__(self, sink: str, why: str, /, *, rejected: bool = False) -> object: ...


def send_events(
    sink: Sink, source: Source, pull: Pull, events: Sequence[EventView], *, note: Callable[[str], None] | None = None
) -> list[str]:
    """Send events to a sink, with the runs and metrics that they refer to, and flush it.

    An event that the sink rejects permanently is skipped. Other exceptions of the sink are passed on, and all of the
    events must then be repeated.

    Args:
        sink: The tracker.
        source: Where the events' runs are read.
        pull: A function that downloads a model's file.
        events: The events, oldest first.
        note: A function to call when the sink leaves out a part of an event. Without it, that is a rejection.

    Returns:
        The reason for each rejection.
    """
    runs = _RunCache(source, events)
    rejections: list[str] = []
    for event in events:
        try:
            _send_event(sink, source, pull, event, runs)
        except (BadRequest, NotFound) as error:  # NotFound: the run or its file was deleted meanwhile
            if note and isinstance(error, LeftOut):
                note(error.detail)
            else:
                rejections.append(f"event {event.id}: {error.detail}")
    sink.flush()
    return rejections


def _send_event(sink: Sink, source: Source, pull: Pull, event: EventView, runs: _RunCache) -> None:
    """Send one event to a sink, and then what it implies: the start of a run, new metrics, or the end of a run."""
    sink.event(event)
    if event.run is None:
        return

    state = event.data.get("state")
    is_start = event.kind == "run" and "name" in event.data  # only that event has the run's name
    is_first_model = event.kind == "model" and not event.data["version"]  # its site may have completed the recipe
    if is_start or is_first_model:
        sink.began(runs.detail(event.run).run)
    elif event.kind == "phase" and state == "committed":  # a round has completed
        round = event.data["round"]
        detail = runs.detail(event.run, round)
        for version, values in _metrics_of_round(detail, round).items():
            sink.measured(detail.run, version, event.at, values)
    elif event.kind == "model":
        detail = runs.detail(event.run)
        # The number of clients, and for a masked sum the relative rounding error.
        names = ("contributors", "rounding")
        values = {name: float(event.data[name]) for name in names if name in event.data}
        sink.measured(detail.run, event.data["version"], event.at, values)
    elif event.kind == "run" and state in OVER:
        newest = next(iter(source.versions(event.run)), None)  # None if no client has created the first model
        write_model = partial(pull, newest.sha256 if newest else "")
        sink.ended(runs.detail(event.run).run, newest, write_model)


class _RunCache:
    """The runs of a batch of events, each read with only the range of rounds that the batch commits."""

    def __init__(self, source: Source, events: Sequence[EventView]) -> None:
        self._source = source
        self._details = dict[str, RunDetail]()
        self._committed_rounds: dict[str, set[int]] = {}
        for event in events:
            if event.run and event.kind == "phase" and event.data.get("state") == "committed":
                self._committed_rounds.setdefault(event.run, set()).add(event.data["round"])

    def detail(self, run_id: str, round: int = 0) -> RunDetail:
        """Return a run. It is read again only if `round` is given and was not committed at the last read."""
        cached = self._details.get(run_id)
        if cached is None or (round and not _has_committed(cached, round)):
            rounds = self._committed_rounds.get(run_id, {0})
            first = min(rounds)
            last = max(rounds)
            self._details[run_id] = self._source.run(run_id, rounds=last - first + 1, before=last + 1)
        return self._details[run_id]


def _has_committed(detail: RunDetail, round: int) -> bool:
    """Return whether this round or a later one is committed."""
    return any(view.n >= round and view.state == "committed" for view in detail.rounds)


def _metrics_of_round(detail: RunDetail, round: int) -> dict[int, dict[str, float]]:
    """Return the metrics that a committed round has produced, by version and name.

    Round n evaluates version n - 1 and then trains version n. So its evaluation metrics belong to the former, and its
    training metrics to the latter, as do its duration, the number of clients asked and the privacy cost.
    """
    metrics: dict[int, dict[str, float]] = {}
    for point in detail.metrics:
        version = round if point.name in OF_TRAINING else round - 1
        if point.version == version:
            metrics.setdefault(point.version, {})[point.name] = point.value

    round_view = next((view for view in detail.rounds if view.n == round), None)
    if not round_view or round_view.kind != "train" or not round_view.closed_at:
        return metrics

    new_version = metrics.setdefault(round, {})
    new_version["round_s"] = (round_view.closed_at - round_view.opened_at).total_seconds()
    new_version["asked"] = float(len(round_view.assignments))
    if round_view.world:  # the time and traffic of a simulation
        # "world" is the simulated world: this is the simulated time at the end of the round.
        new_version["world_s"] = round_view.world.ends_s
        new_version["world_down_bytes"] = float(round_view.world.down_bytes)
        new_version["world_up_bytes"] = float(round_view.world.up_bytes)

    # The run has only its current epsilon, which is this round's unless a later one has completed.
    privacy = detail.run.privacy
    if privacy and privacy.value is not None and detail.run.round == round:
        new_version["epsilon"] = privacy.value
    return metrics


@dataclass
class _SinkState:
    """The position of one sink in the event log, and when to retry after failures."""

    name: str
    open: Callable[[], Sink]
    sink: Sink | None = None  # opened when it is first needed
    last_handled_id: int = 0
    postponed: list[int] = field(default_factory=list[int])  # ids of handled events that are still to be sent
    failures: int = 0  # since the last success
    report_rejections_at: float = 0.0  # monotonic time before which rejected events are not reported again
    retry_at: float = 0.0  # monotonic time before which nothing is sent


class Follower:
    """A thread that exports events, independently for each sink.

    A failing sink is retried from the failed event, less and less often, and logged once an hour. An event that keeps
    failing is postponed, never dropped: an outage may look the same.
    """

    def __init__(
        self,
        source: Source,
        pull: Pull,
        folder: Path,
        sinks: Mapping[str, Callable[[], Sink]],
        say: ReportFailure = lambda sink, why, rejected=False: None,
    ) -> None:
        """Load the sinks' positions, without opening the sinks or starting the thread.

        Args:
            source: The event log and its runs.
            pull: A function that downloads a model's file.
            folder: Where each sink's position is stored.
            sinks: The functions that open the sinks, by name.
            say: A function that reports a sink's failure or recovery in the event log.
        """
        self._source = source
        self._pull = pull
        self._folder = folder
        self._say = say
        self._states = [self._load_position(name, open_sink) for name, open_sink in sinks.items()]
        self._stopping = threading.Event()
        self.leads: Callable[[], bool] = lambda: True  # of several coordinators, only the leader exports
        self._thread = threading.Thread(target=self._run, name="sinks", daemon=True)

    def skip_history(self, name: str, newest: int) -> None:
        """Let a sink start after the event `newest`, unless it has a position."""
        for state in self._states:
            if state.name == name and not (self._folder / f"{name}.json").exists():
                state.last_handled_id = newest
                self._save_position(state)

    def start(self) -> None:
        """Start the thread, if there are any sinks."""
        if self._states:
            self._thread.start()

    def close(self) -> None:
        """Export the remaining events and stop. Events that fail are repeated at the next start."""
        self._stopping.set()
        if self._thread.is_alive():
            self._thread.join()

    def _run(self) -> None:
        while not self._stopping.wait(POLL_S):
            self.export_new_events()
        self.export_new_events()

        for state in self._states:
            if state.sink is not None:
                with suppress(Exception):
                    state.sink.close()

    def export_new_events(self, now: float | None = None) -> None:
        """Send new events to every sink that is not waiting for a retry. `now` is in monotonic seconds."""
        now = time.monotonic() if now is None else now
        if not self.leads():
            return
        for state in self._states:
            if state.retry_at <= now:
                self._export(state, now)

    def _export(self, state: _SinkState, now: float) -> None:
        """Send a sink its postponed and its new events. If any fails, schedule a retry with exponential backoff.

        Postponed events are those that kept failing, and that later ones no longer wait for. The first failure is
        reported, then one about every hour, and finally the recovery.
        """
        try:
            postponed_error = self._send_postponed(state, now)
            self._send_new(state, now)
            if postponed_error:
                raise postponed_error
        except Exception as error:  # an error of any sink must not affect runs
            state.failures += 1
            requested_wait_s = error.facts.get("retry_after_s", 0) if isinstance(error, Unavailable) else 0
            doublings = min(state.failures, MAX_DOUBLINGS)
            backoff_s = min(MAX_BACKOFF_S, POLL_S * 2**doublings)
            state.retry_at = now + max(requested_wait_s, backoff_s)
            if state.failures % FAILURES_PER_REPORT == 1:
                self._report_failure(state, error)
            return

        if state.failures:
            log.info("a sink takes events again", extra={"sink": state.name})
            with suppress(MurmurError):
                self._say(state.name, "")
        state.failures = 0

    def _send_new(self, state: _SinkState, now: float) -> None:
        """Send the events after the sink's position in batches, and store the position after each. Raises on failure.

        A sink that has failed many times in a row gets the events one by one, to find the one that fails. Unless the
        cause is an outage, that event is postponed, so that the next call continues after it.
        """
        is_stuck = state.failures >= FAILURES_UNTIL_STUCK
        while events := self._source.events(state.last_handled_id)[:BATCH]:
            batches = [[event] for event in events] if is_stuck else [events]
            for batch in batches:
                try:
                    self._send(state, batch, now)
                except Exception as error:
                    if is_stuck and not _is_outage(error):
                        self._postpone(state, batch[0], error)
                    raise
                state.last_handled_id = batch[-1].id
                self._save_position(state)

    def _postpone(self, state: _SinkState, event: EventView, error: Exception) -> None:
        """Move the sink's position past a failing event, and remember to retry that event."""
        state.last_handled_id = event.id
        state.postponed.append(event.id)
        self._save_position(state)

        # Only the first one is reported, because the report is an event, which may fail as well.
        if len(state.postponed) == 1:
            self._report_failure(state, error)

    def _send_postponed(self, state: _SinkState, now: float) -> Exception | None:
        """Retry the postponed events in order, and return the first error, if any. An outage is raised instead.

        An event is postponed if it keeps failing, so that later ones need not wait for it. An outage is an error with
        which any event would fail. The retries usually stop at the first failure. At the start and about once an hour,
        all events are tried.
        """
        try_all = state.failures % FAILURES_PER_REPORT == 0
        first_error = None
        for event_id in [*state.postponed]:
            try:
                events = [event for event in self._source.events(event_id - 1) if event.id == event_id]
                self._send(state, events, now)
            except Exception as error:
                first_error = first_error or error
                if _is_outage(error):
                    raise
                if not try_all:
                    break
            else:
                state.postponed.remove(event_id)
                self._save_position(state)
        return first_error

    def _send(self, state: _SinkState, events: Sequence[EventView], now: float) -> None:
        """Send events to a sink, opening it if necessary, and log those that it rejects permanently."""
        state.sink = state.sink or state.open()
        rejections = send_events(state.sink, self._source, self._pull, events)
        for reason in rejections:
            log.warning("a tracker rejected an event, which is skipped", extra={"sink": state.name, "why": reason})

        # Reports are rate-limited, because a report is an event, which the sink may reject as well.
        if rejections and now >= state.report_rejections_at:
            state.report_rejections_at = now + REJECTION_REPORT_S
            with suppress(MurmurError):
                self._say(state.name, rejections[0], rejected=True)

    def _report_failure(self, state: _SinkState, error: Exception) -> None:
        reason = error.detail if isinstance(error, MurmurError) else f"{type(error).__name__}: {error}"
        if state.postponed:
            reason += f". Event {state.postponed[0]} is retried, and later events no longer wait for it"
        log.warning("tracker failed, retrying", extra={"sink": state.name, "why": reason})
        with suppress(MurmurError):  # the database itself may be unavailable
            self._say(state.name, reason)

    def _load_position(self, name: str, open_sink: Callable[[], Sink]) -> _SinkState:
        """Return a sink's state at its stored position, or at the start of the log if it has none."""
        try:
            position = json.loads((self._folder / f"{name}.json").read_text())
        except FileNotFoundError:
            return _SinkState(name, open_sink)
        return _SinkState(
            name, open_sink, last_handled_id=int(position["after"]), postponed=position.get("postponed", [])
        )

    def _save_position(self, state: _SinkState) -> None:
        self._folder.mkdir(parents=True, exist_ok=True)
        write_json(self._folder / f"{state.name}.json", {"after": state.last_handled_id, "postponed": state.postponed})


def _is_outage(error: Exception) -> bool:
    """Return whether any other event would fail too."""
    if isinstance(error, Unavailable):
        return bool(error.facts.get("unreachable") or error.facts.get("retry_after_s"))
    return isinstance(error, OSError | OperatorError)  # a file that cannot be opened or written
