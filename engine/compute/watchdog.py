"""Reports every second whether a rank works, so that a silent job is not taken for one that hangs.

`clients/trainer/liveness.py` combines the reports of all ranks.
"""

import os
import threading
from collections import deque
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Protocol

from murmur.protocol.system.activity import ProcessActivity

from ..task.job import JobProgress, RankState
from .whereabouts import LOOK_EVERY_S, Whereabouts, count_collectives, whereabouts


class Delegate(Protocol):
    """Another process that does this rank's work, as a script's does."""

    @property
    def pid(self) -> int: ...
    @property
    def whereabouts(self) -> Whereabouts: ...


_delegate: Delegate | None = None
_delegates_collectives = 0  # as of its last answer
_output = deque[str](maxlen=100)  # what it has printed, until the next report


def note_output(text: str) -> None:
    _output.append(text)


@contextmanager
def waiting_for(delegate: Delegate) -> Generator[None]:
    """Let the watchdog look at another process during the block."""
    global _delegate, _delegates_collectives
    _delegate = delegate
    try:
        yield
    finally:
        _delegates_collectives = delegate.whereabouts.collectives
        _delegate = None


@contextmanager
def watchdog(rank: int, report: Callable[[JobProgress], None] | None) -> Generator[None]:
    """Report the state of the calling thread during the block."""
    if report is None:
        yield
        return

    has_ended = threading.Event()
    watcher = threading.Thread(
        target=_watch, args=(rank, threading.get_ident(), report, has_ended), name="watchdog", daemon=True
    )
    watcher.start()
    try:
        yield
    finally:
        has_ended.set()
        watcher.join()
        _report_output(report)


def _watch(rank: int, thread: int, report: Callable[[JobProgress], None], has_ended: threading.Event) -> None:
    watched_pid = 0
    activity = ProcessActivity(os.getpid())
    while not has_ended.wait(LOOK_EVERY_S):
        delegate = _delegate
        pid = delegate.pid if delegate else os.getpid()
        has_moved_on = pid != watched_pid
        if has_moved_on:
            watched_pid = pid
            activity = ProcessActivity(pid)

        seen = delegate.whereabouts if delegate else whereabouts(thread)
        has_worked = activity.has_worked() and not seen.is_in_collective
        state = RankState(
            rank=rank,
            is_working=has_worked or has_moved_on,
            place=seen.place,
            collectives=(count_collectives(), seen.collectives if delegate else _delegates_collectives),
        )
        report(JobProgress(step=0, steps=0, loss=0.0, examples_per_s=0.0, rank_state=state._asdict()))
        _report_output(report)


def _report_output(report: Callable[[JobProgress], None]) -> None:
    while _output:
        report(JobProgress(step=0, steps=0, loss=0.0, examples_per_s=0.0, output=_output.popleft()))
