"""Collects heartbeats and writes them in batches: those that arrive during a write share the next one.

Ten thousand clients report progress every few seconds. Separate transactions would need ten thousand syncs. With
batches, the disk determines the rate, and each client still gets its response only after its heartbeat is on disk.
"""

import asyncio
import logging
import queue
import threading
from collections import deque
from collections.abc import Sequence
from contextlib import suppress

from murmur.protocol.errors import InternalError, MurmurError

from ..store.heartbeats import ClientSeen, Heartbeat, HeartbeatStore

log = logging.getLogger(__name__)

MAX_BATCH_REQUESTS = 1_000  # per transaction
MAX_DELAY_S = 0.5  # of a heartbeat for which no client waits


_Refusals = asyncio.Future[list[MurmurError | None]]


class _Request:
    """The heartbeats of one request, and the future to resolve when they are written."""

    __slots__ = ("beats", "done", "seen")

    def __init__(self, seen: Sequence[ClientSeen], beats: Sequence[Heartbeat], done: _Refusals | None):
        self.seen = seen
        self.beats = beats
        self.done = done


class Heartbeats:
    """A thread that writes heartbeats in batches. Call `note` from coroutines of one event loop."""

    def __init__(self, beats: HeartbeatStore) -> None:
        self._store = beats
        self._queue: queue.SimpleQueue[_Request | None] = queue.SimpleQueue()
        self._unawaited: deque[ClientSeen] = deque()
        self._closed = False
        self._thread = threading.Thread(target=self._run, name="heartbeats", daemon=True)
        self._thread.start()

    async def note(self, seen: Sequence[ClientSeen], beats: Sequence[Heartbeat]) -> list[MurmurError | None]:
        """Write that clients have polled (`seen`) and the heartbeats of their assignments, and wait for the disk.

        Returns:
            For each of `beats`, the error with which it was refused, or None.
        """
        done = asyncio.get_running_loop().create_future()
        self._queue.put(_Request(seen, beats, done))
        return await done

    def note_soon(self, seen: ClientSeen) -> None:
        """Write soon that a client has polled, without waiting, so that many share a transaction."""
        self._unawaited.append(seen)

    def close(self) -> None:
        """Write all pending heartbeats and end."""
        self._queue.put(None)
        self._thread.join()

    def _run(self) -> None:
        while not self._closed:
            if batch := self._next_batch():
                self._write(batch)

    def _next_batch(self) -> list[_Request]:
        """Return the requests that arrived during the last write; if there are none, wait briefly for the next."""
        batch: list[_Request] = []
        with suppress(queue.Empty):
            while len(batch) < MAX_BATCH_REQUESTS:
                request = self._queue.get(block=not batch, timeout=MAX_DELAY_S)
                if request is None:
                    self._closed = True
                    break
                batch.append(request)

        unawaited = [self._unawaited.popleft() for _ in range(len(self._unawaited))]
        if unawaited:
            batch.append(_Request(unawaited, beats=[], done=None))
        return batch

    def _write(self, batch: list[_Request]) -> None:
        """Write a batch in one transaction, and pass the results or the error to the waiting coroutines."""
        error: MurmurError | None = None
        refusals: list[MurmurError | None] = []
        try:
            clients_seen = [client for request in batch for client in request.seen]
            beats = [beat for request in batch for beat in request.beats]
            refusals = self._store.note(clients_seen, beats)
        except MurmurError as failure:
            error = failure
        except Exception:
            log.exception("heartbeats could not be stored")
            error = InternalError("heartbeats could not be stored")

        loop = next((request.done.get_loop() for request in batch if request.done is not None), None)
        if loop is not None and not loop.is_closed():
            loop.call_soon_threadsafe(_resolve, batch, refusals, error)


def _resolve(batch: list[_Request], refusals: list[MurmurError | None], error: MurmurError | None) -> None:
    """Give each waiting request the error, or its slice of `refusals`, which has an entry for each heartbeat."""
    start = 0
    for request in batch:
        end = start + len(request.beats)
        if request.done is not None and not request.done.done():  # the caller may be gone
            if error is not None:
                request.done.set_exception(error)
            else:
                request.done.set_result(refusals[start:end])
        start = end
