"""Lets the scripts of several simulated clients train at the same time.

Each job has a thread, but only one runs Murmur's code. It lets the next one go on while it waits for its script.
"""

import threading
from collections import deque
from collections.abc import Callable, Generator, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from contextvars import copy_context
from dataclasses import replace
from itertools import islice
from pathlib import Path

from murmur.engine.compute.devices import CPU
from murmur.engine.compute.randomness import seeded
from murmur.engine.script.common_test import late_metrics
from murmur.engine.script.process import while_it_computes
from murmur.engine.task.job import Result
from murmur.protocol.metrics import Totals

WAITING_BYTES = 500_000_000  # of the updates that wait for a slow client's, so that they don't fill the disk

Stop = Callable[[], bool]
_Outcome = tuple[Result, list[Future[Totals]]]


def in_parallel(
    run: Callable[[int, Path, Stop], Result], clients: Mapping[int, str], workers: int, update: Path, update_bytes: int
) -> Iterator[tuple[str, Result]]:
    """Yield each client's result in order. `run` gets its index, a file like `update`, and when to give up."""
    lock = threading.Lock()
    has_ended = threading.Event()
    most_ahead = max(2 * workers, WAITING_BYTES // update_bytes)

    @contextmanager
    def unlocked() -> Generator[None]:
        while_it_computes.set(nullcontext)  # the garbage collector may end another script meanwhile
        lock.release()
        try:
            yield
        finally:
            lock.acquire()
            while_it_computes.set(unlocked)

    def run_in_turn(index: int) -> _Outcome:
        folder = update.parent / f"job-{index % most_ahead}"
        folder.mkdir(exist_ok=True)
        late_metrics.set([])
        with lock:
            while_it_computes.set(unlocked)
            try:
                return run(index, folder / update.name, has_ended.is_set), late_metrics.get()
            finally:
                while_it_computes.set(nullcontext)

    # The jobs restore the global generators in another order than they have seeded them.
    with seeded(0, CPU), ThreadPoolExecutor(workers, "client") as threads:
        submitted = (threads.submit(copy_context().run, run_in_turn, index) for index in clients)
        jobs = deque[Future[_Outcome]]()
        try:
            for client in clients.values():
                jobs.extend(islice(submitted, most_ahead - len(jobs)))
                result, late = jobs.popleft().result()
                for metrics in late:
                    result = replace(result, metrics={**metrics.result(), **result.metrics})
                yield client, result
        finally:
            has_ended.set()
            threads.shutdown(cancel_futures=True)
