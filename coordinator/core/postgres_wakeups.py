"""Wakes requests in other coordinators on the same PostgreSQL, with LISTEN and NOTIFY.

As in the hub, a notification is only a hint: if one is lost, waiting requests read the database again after a while.
After a lost connection, all are woken. Coordinators also share who has polled, so that they all detect cloned agents.
"""

from __future__ import annotations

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
NAMES = 100  # per notification, whose payload PostgreSQL limits to 8,000 bytes; for more, all are woken
AGAIN_S = 1.0
MOST_REST_S = 0.1
REST = 4.0  # pause after a notification, relative to its duration; those that arrive meanwhile share the next one


class Bus:
    """Two threads: one sends notifications, one listens."""

    def __init__(self, db: Database, hub: Hub, cloned: ClonedAgents, *, me: str) -> None:
        self._db = db
        self._hub = hub
        self._cloned = cloned
        self._me = me
        self._queue: queue.SimpleQueue[Notice | None] = queue.SimpleQueue()
        self._stopping = False
        self._threads = [
            threading.Thread(target=work, name=f"bus {work.__name__}", daemon=True)
            for work in (self._send, self._listen)
        ]
        hub.outside = self._queue.put
        for thread in self._threads:
            thread.start()

    def close(self) -> None:
        self._stopping = True
        self._queue.put(None)
        for thread in self._threads:
            thread.join()

    def _send(self) -> None:
        news_at = 0.0
        while not (self._stopping and self._queue.empty()):
            if notices := self._gather():
                began = time.monotonic()
                names = {name for n in notices for name in n.wake}
                wake = tuple(sorted(names)) if len(names) <= NAMES else (ALL,)
                self._notify(Notice(wake, max(n.newest_event for n in notices), any(n.work for n in notices)), {})
                time.sleep(min(MOST_REST_S, (time.monotonic() - began) * REST))
            if time.monotonic() >= news_at + AGAIN_S:
                news_at = time.monotonic()
                news = iter(self._cloned.news().items())
                while polls := dict(islice(news, NAMES // 2)):
                    self._notify(Notice(), polls)

    def _gather(self) -> list[Notice]:
        """All waiting notices; waits a while for the first."""
        notices: list[Notice] = []
        with suppress(queue.Empty):
            while (notice := self._queue.get(not notices, AGAIN_S)) is not None:
                notices.append(notice)
        return notices

    def _notify(self, notice: Notice, polls: dict[str, str]) -> None:
        said = {"by": self._me, "wake": notice.wake, "event": notice.newest_event, "work": notice.work, "polls": polls}
        try:
            self._db.at_once(select(func.pg_notify(CHANNEL, json.dumps(said))))
        except (Unavailable, SQLAlchemyError) as error:
            log.warning("other coordinators not notified", extra={"why": str(getattr(error, "orig", error))})

    def _listen(self) -> None:
        while not self._stopping:
            try:
                pooled = self._db.engine.raw_connection()
                try:
                    self._receive(pooled.driver_connection)
                finally:
                    pooled.invalidate()  # it is listening, so it must not return to the pool
            except Exception as error:
                log.warning("no notifications from other coordinators", extra={"why": str(error)})
                time.sleep(AGAIN_S)

    def _receive(self, connection: Any) -> None:
        connection.rollback()
        connection.autocommit = True
        connection.execute(f"LISTEN {CHANNEL}")
        self._hub.hear(Notice(wake=(ALL,), work=True))
        while not self._stopping:
            for notify in connection.notifies(timeout=AGAIN_S):
                said = json.loads(notify.payload)
                if said["by"] != self._me:
                    self._hub.hear(Notice(tuple(said["wake"]), said["event"], said["work"]))
                    self._cloned.hear(said.get("polls", {}))
                if self._stopping:
                    return
