"""Exports events to sinks: derives metrics from events, and stores each sink's position."""

from __future__ import annotations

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

LOOK_S, LONGEST_S = 1.0, 60.0  # between two looks at the log; after failures that follow each other
BATCH = 200  # events between two notes of how far a sink has come
REJECTED_S = 3600.0  # between two events about what a tracker rejects
AGAIN = 60  # failures after which one is reported again: about an hour
STUCK = 10  # failures after which later events no longer wait for the failing one: about six minutes


class LeftOut(BadRequest):
    """A sink has taken an event, except for a part that its server cannot take."""


class Source(Protocol):
    """The event log and its runs: a coordinator's `Service`, or a `murmur.Client`."""

    def events(self, after: int, run: str | None = None) -> list[EventView]: ...

    def run(self, id: str, /, *, rounds: int | None = None, before: int | None = None) -> RunDetail: ...

    def versions(self, run: str | None = None) -> list[VersionView]: ...


class Sink(Protocol):
    """A tracker. Methods may raise; the events are then repeated, so handling must be idempotent.

    BadRequest is for an event that will never be accepted: it is skipped. Unavailable may say `retry_after_s`, or
    `unreachable` if no other event would be accepted either.
    model: writes the version's safetensors file to a path.
    """

    def event(self, event: EventView) -> None: ...

    def began(self, run: RunView) -> None: ...

    def measured(self, run: RunView, version: int, at: datetime, values: Mapping[str, float]) -> None: ...

    def ended(self, run: RunView, version: VersionView | None, model: Callable[[Path], None]) -> None: ...

    def flush(self) -> None:
        """All previous events are durable when this returns."""
        ...

    def close(self) -> None: ...


Pull = Callable[[str, Path], None]  # writes the blob of this SHA-256 to a file


class Say(Protocol):
    """Log why a sink fails, empty once it works again; or why it has rejected an event for good."""

    def __call__(self, sink: str, why: str, /, *, rejected: bool = False) -> object: ...


def tell(
    sink: Sink, source: Source, pull: Pull, events: Sequence[EventView], *, note: Callable[[str], None] | None = None
) -> list[str]:
    """Send events with their metrics to a sink; returns why it rejected some of them permanently.

    note: called with what the sink left out; without it, that counts as a rejection.
    Passes on other exceptions of the sink: then all of the events must be repeated.
    """
    known = _Runs(source, events)
    rejected: list[str] = []
    for event in events:
        try:
            _tell(sink, source, pull, event, known)
        except (BadRequest, NotFound) as error:  # NotFound: the run or its file was deleted meanwhile
            if note and isinstance(error, LeftOut):
                note(error.detail)
            else:
                rejected.append(f"event {event.id}: {error.detail}")
    sink.flush()
    return rejected


def _tell(sink: Sink, source: Source, pull: Pull, event: EventView, known: _Runs) -> None:
    sink.event(event)
    if event.run is None:
        return
    state = event.data.get("state")
    if event.kind == "run" and "name" in event.data:
        sink.began(known.run(event.run).run)
    elif event.kind == "phase" and state == "committed":
        detail = known.run(event.run, event.data["round"])
        for version, values in _numbers(detail, event.data["round"]).items():
            sink.measured(detail.run, version, event.at, values)
    elif event.kind == "model" and event.data["version"]:
        detail = known.run(event.run)
        values = {n: float(event.data[n]) for n in ("contributors", "clipped", "rounding") if n in event.data}
        sink.measured(detail.run, event.data["version"], event.at, values)
    elif event.kind == "run" and state in OVER:
        newest = next(iter(source.versions(event.run)), None)  # none if no client has created the first model
        sink.ended(known.run(event.run).run, newest, partial(pull, newest.sha256 if newest else ""))


class _Runs:
    """Reads the runs of some events, with the rounds that the events name."""

    def __init__(self, source: Source, events: Sequence[EventView]) -> None:
        self._source = source
        self._found = dict[str, RunDetail]()
        self._rounds: dict[str, set[int]] = {}
        for event in events:
            if event.run and event.kind == "phase" and event.data.get("state") == "committed":
                self._rounds.setdefault(event.run, set()).add(event.data["round"])

    def run(self, id: str, round: int = 0) -> RunDetail:
        """The run's current state, read again only for a round that was not committed at the last read."""
        found = self._found.get(id)
        if found is None or (round and not any(r.n >= round and r.state == "committed" for r in found.rounds)):
            named = self._rounds.get(id, {0})
            first = min(named)
            last = max(named)
            self._found[id] = self._source.run(id, rounds=last - first + 1, before=last + 1)
        return self._found[id]


def _numbers(detail: RunDetail, round: int) -> dict[int, dict[str, float]]:
    """Metrics known after a committed round, by version: evaluation of the previous one, training of this one."""
    found: dict[int, dict[str, float]] = {}
    for point in detail.metrics:
        if point.version == (round if point.name in OF_TRAINING else round - 1):
            found.setdefault(point.version, {})[point.name] = point.value
    r = next((r for r in detail.rounds if r.n == round), None)
    if r and r.kind == "train" and r.closed_at:
        mine = found.setdefault(round, {})
        mine["round_s"] = (r.closed_at - r.opened_at).total_seconds()
        mine["asked"] = float(len(r.assignments))
        if r.world:
            mine |= {"world_s": r.world.ends_s}
            mine |= {"world_down_bytes": float(r.world.down_bytes), "world_up_bytes": float(r.world.up_bytes)}
        if detail.run.privacy and detail.run.privacy.value is not None and detail.run.round == round:
            mine["epsilon"] = detail.run.privacy.value
    return found


@dataclass
class _Told:
    """State of one sink: its position, and when to retry after failures."""

    name: str
    open: Callable[[], Sink]
    sink: Sink | None = None
    after: int = 0
    postponed: list[int] = field(default_factory=list[int])  # ids of events up to `after` that are still to be sent
    failures: int = 0
    rejects_until: float = 0.0  # monotonic time up to which rejected events are not announced again
    due: float = field(default=0.0)


class Follower:
    """A thread that exports events, independently for each sink; positions are stored in `folder`.

    A failing sink is retried from the failed event, less and less often, and logged once an hour. An event that keeps
    failing is postponed, never dropped: an outage may look the same.
    """

    def __init__(
        self,
        source: Source,
        pull: Pull,
        folder: Path,
        sinks: Mapping[str, Callable[[], Sink]],
        say: Say = lambda sink, why, rejected=False: None,
    ) -> None:
        """sinks: functions that open them, by name."""
        self._source = source
        self._pull = pull
        self._folder = folder
        self._say = say
        self._told = [self._read(name, opened) for name, opened in sinks.items()]
        self._ended = threading.Event()
        self.leads: Callable[[], bool] = lambda: True  # of several coordinators, only the leader exports
        self._thread = threading.Thread(target=self._run, name="sinks", daemon=True)

    def skip_history(self, name: str, newest: int) -> None:
        """Let a sink start after the event `newest`, unless it has a position."""
        for told in self._told:
            if told.name == name and not (self._folder / f"{name}.json").exists():
                told.after = newest
                self._write(told)

    def start(self) -> None:
        if self._told:
            self._thread.start()

    def close(self) -> None:
        """Export remaining events and stop; rejected ones are repeated at the next start."""
        self._ended.set()
        if self._thread.is_alive():
            self._thread.join()

    def _run(self) -> None:
        while not self._ended.wait(LOOK_S):
            self.look()
        self.look()
        for told in self._told:
            if told.sink is not None:
                with suppress(Exception):
                    told.sink.close()

    def look(self, now: float | None = None) -> None:
        """Send new events to every sink that is due."""
        now = time.monotonic() if now is None else now
        for told in self._told if self.leads() else ():
            if told.due <= now:
                self._tell(told, now)

    def _tell(self, told: _Told, now: float) -> None:
        try:
            failure = self._send_postponed(told, now)
            self._send_new(told, now)
            if failure:
                raise failure
        except Exception as error:  # an error of any sink must not affect runs
            told.failures += 1
            asked_s = error.facts.get("retry_after_s", 0) if isinstance(error, Unavailable) else 0
            told.due = now + max(asked_s, min(LONGEST_S, LOOK_S * 2**told.failures))
            if told.failures % AGAIN == 1:
                self._report(told, error)
            return
        if told.failures:
            log.info("a sink takes events again", extra={"sink": told.name})
            with suppress(MurmurError):
                self._say(told.name, "")
        told.failures = 0

    def _send_new(self, told: _Told, now: float) -> None:
        stuck = told.failures >= STUCK  # then one by one, to find the failing event
        while events := self._source.events(told.after)[:BATCH]:
            for batch in [[event] for event in events] if stuck else [events]:
                try:
                    self._send(told, batch, now)
                except Exception as error:
                    if stuck and not _is_outage(error):
                        told.after = batch[0].id
                        told.postponed.append(told.after)
                        self._write(told)
                        if len(told.postponed) == 1:  # the report is an event, which may fail as well
                            self._report(told, error)
                    raise
                told.after = batch[-1].id
                self._write(told)

    def _send_postponed(self, told: _Told, now: float) -> Exception | None:
        """Retry in order up to the first failure, which is returned; all of them at the start and once an hour."""
        failure = None
        for id in [*told.postponed]:
            try:
                self._send(told, [event for event in self._source.events(id - 1) if event.id == id], now)
            except Exception as error:
                failure = failure or error
                if _is_outage(error):
                    raise
                if told.failures % AGAIN:
                    break
            else:
                told.postponed.remove(id)
                self._write(told)
        return failure

    def _send(self, told: _Told, events: Sequence[EventView], now: float) -> None:
        told.sink = told.sink or told.open()
        rejected = tell(told.sink, self._source, self._pull, events)
        for why in rejected:
            log.warning("a tracker rejected an event, which is skipped", extra={"sink": told.name, "why": why})
        if rejected and now >= told.rejects_until:  # to say so is an event, which it may reject as well
            told.rejects_until = now + REJECTED_S
            with suppress(MurmurError):
                self._say(told.name, rejected[0], rejected=True)

    def _report(self, told: _Told, error: Exception) -> None:
        why = error.detail if isinstance(error, MurmurError) else f"{type(error).__name__}: {error}"
        if told.postponed:
            why += f". Event {told.postponed[0]} is retried, and later events no longer wait for it"
        log.warning("tracker failed, retrying", extra={"sink": told.name, "why": why})
        with suppress(MurmurError):  # the database itself may be unavailable
            self._say(told.name, why)

    def _read(self, name: str, opened: Callable[[], Sink]) -> _Told:
        try:
            position = json.loads((self._folder / f"{name}.json").read_text())
        except FileNotFoundError:
            return _Told(name, opened)
        return _Told(name, opened, after=int(position["after"]), postponed=position.get("postponed", []))

    def _write(self, told: _Told) -> None:
        self._folder.mkdir(parents=True, exist_ok=True)
        write_json(self._folder / f"{told.name}.json", {"after": told.after, "postponed": told.postponed})


def _is_outage(error: Exception) -> bool:
    """Whether any other event would fail too."""
    if isinstance(error, Unavailable):
        return bool(error.facts.get("unreachable") or error.facts.get("retry_after_s"))
    return isinstance(error, OSError | OperatorError)  # a file that cannot be opened or written
