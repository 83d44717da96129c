"""Detects cloned machines: two agents with one identity would take each other's work forever."""

import logging
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from murmur.protocol.errors import Conflict

log = logging.getLogger(__name__)

ALIVE_S = 300.0  # an agent that has polled within this time is alive: a poll lasts up to 240 s
POLLS_TO_PROVE_ALIVE = 2  # of an earlier process; a single one may have been delayed in the network
REFUSED = ""  # instead of a process, tells other coordinators that a client's poll was refused


@dataclass(slots=True)
class _Processes:
    """The processes that have polled under one client's identity."""

    current: str
    polled_at: float  # the last accepted poll
    seemingly_replaced: str = ""
    polls_since_replaced: int = 0
    refused: set[str] = field(default_factory=set[str])
    refused_at: float = float("-inf")  # the last refused poll


class ClonedAgents:
    """A record of polls that tells a restarted agent from a second one: a replaced process never polls again."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._clients: dict[str, _Processes] = {}
        self._recent_polls: dict[str, str] = {}
        self._lock = threading.Lock()

    def admit_poll(self, client: str, process: str) -> bool:
        """Record a poll of a client's process, and return whether another agent with its identity was refused lately.

        Raises:
            Conflict: This process came second, and the first one is still alive.
        """
        with self._lock:
            accepted = self._record_poll(client, process)
            self._recent_polls[client] = process if accepted else REFUSED
        if not accepted:
            raise Conflict(
                f"another agent with the identity of {client} is running: if this machine is a copy, stop its agent "
                "and enroll it under another name"
            )
        return self._clock() - self._clients[client].refused_at <= ALIVE_S

    def news(self) -> dict[str, str]:
        """Return each client's last process to poll here since the previous call, for other coordinators."""
        with self._lock:
            polls = self._recent_polls
            self._recent_polls = {}
        return polls

    def hear(self, polls: Mapping[str, str]) -> None:
        """Record the polls that another coordinator has received."""
        with self._lock:
            for client, process in polls.items():
                if process != REFUSED:
                    self._record_poll(client, process)
                elif client in self._clients:
                    self._clients[client].refused_at = self._clock()

    def _record_poll(self, client: str, process: str) -> bool:
        """Record a poll, and return whether it is accepted. The caller holds the lock.

        A new process is first taken for a restart, and becomes the current one. If the previous process keeps polling,
        the new one was a clone. It is then refused, until no poll has been accepted for `ALIVE_S`.
        """
        now = self._clock()
        processes = self._clients.setdefault(client, _Processes(process, now))
        if now - processes.polled_at > ALIVE_S:  # the original is gone, so a clone may take over
            processes.refused.clear()
        if process in processes.refused:
            processes.refused_at = now
            return False

        if process == processes.seemingly_replaced:
            processes.polls_since_replaced += 1
            if processes.polls_since_replaced >= POLLS_TO_PROVE_ALIVE:
                log.warning("two agents with one identity: the second is refused", extra={"client": client})
                processes.refused.add(processes.current)
                processes.current = process
                processes.seemingly_replaced = ""
        elif process != processes.current:
            processes.seemingly_replaced = processes.current
            processes.current = process
            processes.polls_since_replaced = 0

        processes.polled_at = now
        return True
