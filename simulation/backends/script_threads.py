"""Lets the scripts of several simulated clients train at the same time.

Each job has a thread, but only one runs Murmur's code. It lets the next one go on while its script computes.
"""

import threading
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import copy_context
from pathlib import Path

from murmur.engine.compute.devices import CPU
from murmur.engine.compute.randomness import seeded
from murmur.engine.script.process import while_it_computes
from murmur.engine.task.job import Result

Stop = Callable[[], bool]


def in_parallel(
    run: Callable[[int, Path, Stop], Result], cohort: Sequence[str], workers: int, update: Path
) -> Iterator[tuple[str, Result]]:
    """Yield each client's result in order. `run` gets its index, a file like `update`, and when to give up."""
    lock = threading.Lock()
    has_ended = threading.Event()
    most_ahead = 2 * workers  # a slow client must not let the others fill the disk

    @contextmanager
    def unlocked() -> Generator[None]:
        lock.release()
        try:
            yield
        finally:
            lock.acquire()

    def run_in_turn(index: int) -> Result:
        folder = update.parent / f"job-{index % most_ahead}"
        folder.mkdir(exist_ok=True)
        while_it_computes.set(unlocked)
        with lock:
            return run(index, folder / update.name, has_ended.is_set)

    # The jobs restore the global generators in another order than they have seeded them.
    with seeded(0, CPU), ThreadPoolExecutor(workers, "client") as threads:
        jobs = deque[Future[Result]]()
        try:
            for index, client in enumerate(cohort):
                for later in range(index + len(jobs), min(index + most_ahead, len(cohort))):
                    jobs.append(threads.submit(copy_context().run, run_in_turn, later))
                yield client, jobs.popleft().result()
        finally:
            has_ended.set()
            threads.shutdown(cancel_futures=True)
