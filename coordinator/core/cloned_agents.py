"""Cloned machines: two agents with one identity would take each other's work forever."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from murmur.protocol.errors import Conflict

log = logging.getLogger(__name__)

ALIVE_S = 300.0  # an agent that has asked for work since then is alive: a poll lasts up to 240 s
RETURNS = 2  # polls of an earlier process that prove it alive; a single one may have been late on the way
REFUSED = ""  # in the news for other coordinators, instead of a process


@dataclass(slots=True)
class _Client:
    current: str
    polled_at: float
    before: str = ""
    returned: int = 0
    refused: set[str] = field(default_factory=set[str])
    refused_at: float = float("-inf")


class ClonedAgents:
    """Tells a restarted agent from a second one: after a restart, the earlier process never asks again."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._clients: dict[str, _Client] = {}
        self._news: dict[str, str] = {}
        self._lock = threading.Lock()

    def check(self, client: str, process: str) -> bool:
        """Note a poll of a client's process; returns whether another agent with its identity was refused lately.

        Raises Conflict for the process that came second, while the first is alive.
        """
        with self._lock:
            accepted = self._note(client, process)
            self._news[client] = process if accepted else REFUSED
        if not accepted:
            raise Conflict(
                f"another agent with the identity of {client} is running: if this machine is a copy, stop its agent "
                "and enroll it under another name"
            )
        return self._clock() - self._clients[client].refused_at <= ALIVE_S

    def news(self) -> dict[str, str]:
        """For other coordinators: the last process of each client that has polled here since the previous call."""
        with self._lock:
            news = self._news
            self._news = {}
        return news

    def hear(self, news: Mapping[str, str]) -> None:
        """Note the polls at another coordinator."""
        with self._lock:
            for client, process in news.items():
                if process != REFUSED:
                    self._note(client, process)
                elif client in self._clients:
                    self._clients[client].refused_at = self._clock()

    def _note(self, client: str, process: str) -> bool:
        """Whether a poll is accepted."""
        now = self._clock()
        known = self._clients.setdefault(client, _Client(process, now))
        if now - known.polled_at > ALIVE_S:
            known.refused.clear()
        if process in known.refused:
            known.refused_at = now
            return False
        if process == known.before:
            known.returned += 1
            if known.returned >= RETURNS:
                log.warning("two agents with one identity: the second is refused", extra={"client": client})
                known.refused.add(known.current)
                known.current = process
                known.before = ""
        elif process != known.current:
            known.before = known.current
            known.current = process
            known.returned = 0
        known.polled_at = now
        return True
