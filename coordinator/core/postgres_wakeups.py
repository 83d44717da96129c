"""Wakes requests in other coordinators on the same PostgreSQL, with LISTEN and NOTIFY.

As in the hub, a notification is only a hint: if one is lost, waiting requests read the database again after a while.
After a lost connection, all are woken. Coordinators also share who has polled, so that they all detect cloned agents.
"""

import json
import logging
import queue
import threading
import time
from contextlib import suppress
from itertools import islice
from typing import Any

from sqlalchemy import func, select
from sqlalchemy.exc import SQLAlchemyError

from murmur.protocol.errors import Unavailable

from ..store.sql.database import Database
from .cloned_agents import ClonedAgents
from .wakeups import ALL, Hub, Notice

log = logging.getLogger(__name__)

CHANNEL = "murmur"
MAX_NAMES = 100  # per notification, whose payload PostgreSQL limits to 8,000 bytes; for more, all are woken
INTERVAL_S = 1.0  # between reports of polls, checks for the end, and tries to reconnect
MAX_PAUSE_S = 0.1
PAUSE_FACTOR = 4.0  # pause after a notification, relative to its duration; those that arrive meanwhile share the next


class Bus:
    """Two threads: one sends this process's notices, one listens to the others'. `me` identifies this process."""

    def __init__(self, db: Database, hub: Hub, cloned: ClonedAgents, *, process_id: str) -> None:
        """Subscribe to the hub's notices, and start the threads that send and listen."""
        self._db = db
        self._hub = hub
        self._cloned = cloned
        self._process_id = process_id
        self._queue: queue.SimpleQueue[Notice | None] = queue.SimpleQueue()
        self._stopping = False

        self._threads = [
            threading.Thread(target=work, name=f"bus {work.__name__}", daemon=True)
            for work in (self._send, self._listen)
        ]
        hub.forward_to_other_processes = self._queue.put
        for thread in self._threads:
            thread.start()

    def close(self) -> None:
        self._stopping = True
        self._queue.put(None)
        for thread in self._threads:
            thread.join()

    def _send(self) -> None:
        """Send the hub's notices, merged into one at a time, until `close`. Regularly, also send who has polled."""
        polls_sent_at = 0.0
        while not (self._stopping and self._queue.empty()):
            if notices := self._queued_notices():
                began = time.monotonic()
                self._notify(_merge(notices), {})
                time.sleep(min(MAX_PAUSE_S, (time.monotonic() - began) * PAUSE_FACTOR))

            if time.monotonic() >= polls_sent_at + INTERVAL_S:
                polls_sent_at = time.monotonic()
                unsent_polls = iter(self._cloned.news().items())
                while polls := dict(islice(unsent_polls, MAX_NAMES // 2)):  # each has a client and a process
                    self._notify(Notice(), polls)

    def _queued_notices(self) -> list[Notice]:
        """Return all queued notices, waiting up to `INTERVAL_S` for the first."""
        notices: list[Notice] = []
        with suppress(queue.Empty):
            while (notice := self._queue.get(block=not notices, timeout=INTERVAL_S)) is not None:
                notices.append(notice)
        return notices

    def _notify(self, notice: Notice, polls: dict[str, str]) -> None:
        payload = {
            "by": self._process_id,
            "wake": notice.wake,
            "event": notice.newest_event,
            "work": notice.wake_conductor,
            "polls": polls,
        }
        try:
            self._db.scalar_without_queuing(select(func.pg_notify(CHANNEL, json.dumps(payload))))
        except (Unavailable, SQLAlchemyError) as error:
            log.warning("other coordinators not notified", extra={"why": str(getattr(error, "orig", error))})

    def _listen(self) -> None:
        """Receive notifications on a separate connection until `close`, and reconnect after errors."""
        while not self._stopping:
            try:
                pooled = self._db.engine.raw_connection()
                try:
                    self._receive(pooled.driver_connection)
                finally:
                    pooled.invalidate()  # it is listening, so it must not return to the pool
            except Exception as error:
                log.warning("no notifications from other coordinators", extra={"why": str(error)})
                time.sleep(INTERVAL_S)

    def _receive(self, connection: Any) -> None:
        """Pass other coordinators' notifications from this connection to the hub and to the detection of clones."""
        connection.rollback()
        connection.autocommit = True
        connection.execute(f"LISTEN {CHANNEL}")
        # Notifications may have been lost before this connection, so wake all requests and the conductor.
        self._hub.wake_locally(Notice(wake=(ALL,), wake_conductor=True))

        while not self._stopping:
            for notify in connection.notifies(timeout=INTERVAL_S):
                payload = json.loads(notify.payload)
                if payload["by"] != self._process_id:
                    notice = Notice(
                        wake=tuple(payload["wake"]), newest_event=payload["event"], wake_conductor=payload["work"]
                    )
                    self._hub.wake_locally(notice)
                    self._cloned.hear(payload.get("polls", {}))
                if self._stopping:
                    return


def _merge(notices: list[Notice]) -> Notice:
    """Return one notice that wakes at least everything that these would."""
    names = {name for notice in notices for name in notice.wake}
    return Notice(
        wake=tuple(sorted(names)) if len(names) <= MAX_NAMES else (ALL,),
        newest_event=max(notice.newest_event for notice in notices),
        wake_conductor=any(notice.wake_conductor for notice in notices),
    )
