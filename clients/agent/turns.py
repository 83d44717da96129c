"""Shares a site among runs: one job trains at a time, in the order of arrival.

A run has one job per round at a site, so the jobs of runs alternate. No job needs another site while it has its turn,
so sites can't deadlock, in whatever order they serve masked rounds. A job that lacks memory (`trainers.py`) leaves the
queue. Each study has a queue of its own: its sums take seconds and must not wait for a training of hours.
"""

import threading
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Generator
from contextlib import contextmanager
from typing import NamedTuple

from murmur.protocol.messages import Assignment

TURN_WAIT_S = 0.2  # between two checks whether a waiting job may start


class _Place(NamedTuple):
    """A job's place in a queue. The ticket tells jobs of the same run apart."""

    ticket: object
    task: str
    run: str


class Turns:
    """The thread-safe queues of a site: one for each task named in `studies`, and one for all other tasks."""

    def __init__(self, studies: Collection[str]) -> None:
        self._studies = studies
        self._queues: dict[str, list[_Place]] = defaultdict(list)  # by study; "" for the shared queue
        self._changed = threading.Condition()
        self._began_at = time.monotonic()
        self._used_at = dict[str, float]()

    @contextmanager
    def queued(self, assignment: Assignment) -> Generator[Callable[[], bool]]:
        """Hold a place in the task's queue within the block.

        Yields:
            A function that waits briefly for the job's turn, and returns whether the job is first.
        """
        task = assignment.task
        place = _Place(object(), task, assignment.run)

        def is_first() -> bool:
            with self._changed:
                return self._changed.wait_for(lambda: queue[0] is place, TURN_WAIT_S)

        with self._changed:
            queue = self._queues[task if task in self._studies else ""]
            queue.append(place)
        try:
            yield is_first
        finally:
            with self._changed:
                queue.remove(place)
                self._used_at[task] = time.monotonic()
                self._changed.notify_all()

    def waiting_runs(self) -> set[str]:
        """Return the runs that wait for another run's job."""
        waiting_runs = set[str]()
        with self._changed:
            for queue in self._queues.values():
                waiting_runs.update(place.run for place in queue[1:] if place.run != queue[0].run)
        return waiting_runs

    def unused_s(self, task: str) -> float:
        """Return the seconds since a task's last job ended, or since the agent started; 0 while it has a job."""
        with self._changed:
            if any(place.task == task for queue in self._queues.values() for place in queue):
                return 0.0
        return time.monotonic() - self._used_at.get(task, self._began_at)
