"""Handles the short requests of agents in one thread. Those that arrive together share one commit of SQLite.

With a thread for each request, a large cohort spends more time switching threads than working. Each caller gets its
result only after the batch is on disk.
"""

import asyncio
import queue
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from ..store.sql.database import Database

BATCH_S = 0.02  # after this time, a batch takes no more requests


@dataclass(slots=True)
class _Call:
    work: Callable[[], Any]
    done: asyncio.Future[Any]
    queued_at: float
    result: Any = None
    error: Exception | None = None


class RequestBatches:
    """A thread that runs short handlers one after the other, and commits their writes together."""

    def __init__(self, db: Database) -> None:
        self._db = db
        self._queue: queue.SimpleQueue[_Call | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._serve, name="requests", daemon=True)
        self._thread.start()

    async def run[T](self, work: Callable[[], T]) -> T:
        """Return the result of `work` once its writes are on disk. It must be short, because all others wait for it."""
        done = asyncio.get_running_loop().create_future()
        self._queue.put(_Call(work, done, time.monotonic()))
        return await done

    def close(self) -> None:
        """Finish all waiting calls and end."""
        self._queue.put(None)
        self._thread.join()

    def _serve(self) -> None:
        """Run batch after batch until `close`, and wake the callers of each after its commit."""
        while (first := self._queue.get()) is not None:
            batch = [first]
            try:
                with self._db.together(first.queued_at):
                    self._run_batch(batch)
            except Exception as error:  # the common transaction has failed, and with it every call
                for call in batch:
                    call.error = error

            for loop in {call.done.get_loop() for call in batch}:
                if not loop.is_closed():
                    calls = [call for call in batch if call.done.get_loop() is loop]
                    loop.call_soon_threadsafe(_resolve, calls)

    def _run_batch(self, batch: list[_Call]) -> None:
        """Run the batch's first call, and add and run those that arrive meanwhile, for up to `BATCH_S`."""
        deadline = time.monotonic() + BATCH_S
        for call in batch:  # it grows during the loop
            try:
                call.result = call.work()
            except Exception as error:
                call.error = error

            if time.monotonic() < deadline and not self._queue.empty():
                next_call = self._queue.get()
                if next_call is None:
                    self._queue.put(None)  # leave the signal of `close` for `_serve`
                    return
                batch.append(next_call)


def _resolve(batch: list[_Call]) -> None:
    for call in batch:
        if call.done.done():  # the caller is gone
            continue
        if call.error is None:
            call.done.set_result(call.result)
        else:
            call.done.set_exception(call.error)
