"""Collects heartbeats and writes them in batches: those that arrive during a write share the next one.

Ten thousand clients report progress every few seconds. Separate transactions would need ten thousand syncs. With
batches, the disk determines the rate, and each client still gets its response only after its heartbeat is on disk.
"""

from __future__ import annotations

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

MOST = 1_000  # heartbeats per transaction
SOON_S = 0.5  # maximum delay of a heartbeat without a waiting client


_Done = asyncio.Future[list[MurmurError | None]]


class _Request:
    """The heartbeats of one request, and the future to resolve when they are written."""

    __slots__ = ("beats", "done", "seen")

    def __init__(self, seen: Sequence[ClientSeen], beats: Sequence[Heartbeat], done: _Done | None):
        self.seen = seen
        self.beats = beats
        self.done = done


class Heartbeats:
    """One thread that writes; call `note` from coroutines of one event loop."""

    def __init__(self, beats: HeartbeatStore) -> None:
        self._store = beats
        self._queue: queue.SimpleQueue[_Request | None] = queue.SimpleQueue()
        self._soon: deque[ClientSeen] = deque()
        self._closed = False
        self._thread = threading.Thread(target=self._run, name="heartbeats", daemon=True)
        self._thread.start()

    async def note(self, seen: Sequence[ClientSeen], beats: Sequence[Heartbeat]) -> list[MurmurError | None]:
        """Write heartbeats; returns for each why it was refused, or None, after they are on disk."""
        done = asyncio.get_running_loop().create_future()
        self._queue.put(_Request(seen, beats, done))
        return await done

    def tell(self, seen: ClientSeen) -> None:
        """Write it soon without waiting, so that many share a transaction."""
        self._soon.append(seen)

    def close(self) -> None:
        """Write all pending heartbeats and end."""
        self._queue.put(None)
        self._thread.join()

    def _run(self) -> None:
        while not self._closed:
            if batch := self._gather():
                self._write(batch)

    def _gather(self) -> list[_Request]:
        """Heartbeats that arrived during the last write; if there are none, wait for the next."""
        batch: list[_Request] = []
        with suppress(queue.Empty):
            while len(batch) < MOST:
                request = self._queue.get(not batch, SOON_S)
                if request is None:
                    self._closed = True
                    break
                batch.append(request)
        soon = [self._soon.popleft() for _ in range(len(self._soon))]
        return [*batch, _Request(soon, [], None)] if soon else batch

    def _write(self, batch: list[_Request]) -> None:
        error: MurmurError | None = None
        refused: list[MurmurError | None] = []
        try:
            refused = self._store.note([s for h in batch for s in h.seen], [s for h in batch for s in h.beats])
        except MurmurError as failed:
            error = failed
        except Exception:
            log.exception("heartbeats could not be stored")
            error = InternalError("heartbeats could not be stored")
        loop = next((h.done.get_loop() for h in batch if h.done is not None), None)
        if loop is not None and not loop.is_closed():
            loop.call_soon_threadsafe(_resolve, batch, refused, error)


def _resolve(batch: list[_Request], refused: list[MurmurError | None], error: MurmurError | None) -> None:
    first = 0
    for request in batch:
        after = first + len(request.beats)
        if request.done is not None and not request.done.done():  # the caller may be gone
            if error is not None:
                request.done.set_exception(error)
            else:
                request.done.set_result(refused[first:after])
        first = after
