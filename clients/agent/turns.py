"""Shares a site among runs: one job trains at a time, in the order of arrival.

A run has one job per round at a site, so runs take turns. No job needs another site while it has its turn, so sites
can't deadlock, in whatever order they serve masked rounds. Each study has a queue of its own: its sums take seconds
and must not wait for a training of hours.
"""

from __future__ import annotations

import threading
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Generator
from contextlib import contextmanager

from murmur.protocol.messages import Assignment

LOOK_S = 0.2  # between two checks whether a waiting job may start


class Turns:
    """Thread-safe. studies: names of the tasks that are studies."""

    def __init__(self, studies: Collection[str]) -> None:
        self._studies = studies
        self._queues: dict[str, list[tuple[object, str]]] = defaultdict(list)  # ticket and run
        self._changed = threading.Condition()
        self._began_at = time.monotonic()
        self._used_at = dict[str, float]()

    @contextmanager
    def queued(self, assignment: Assignment) -> Generator[Callable[[], bool]]:
        """Hold a place in the queue. Yields a function that waits briefly, and returns whether the job is first."""
        task = assignment.task
        place = (object(), assignment.run)

        def first() -> bool:
            with self._changed:
                return self._changed.wait_for(lambda: queue[0] is place, LOOK_S)

        with self._changed:
            queue = self._queues[task if task in self._studies else ""]
            queue.append(place)
        try:
            yield first
        finally:
            with self._changed:
                queue.remove(place)
                self._used_at[task] = time.monotonic()
                self._changed.notify_all()

    def behind(self) -> set[str]:
        """The runs that wait for another run's job."""
        with self._changed:
            return {run for queue in self._queues.values() for _, run in queue[1:] if run != queue[0][1]}

    def unused_s(self, task: str) -> float:
        """Seconds since a task's last job ended."""
        return time.monotonic() - self._used_at.get(task, self._began_at)
