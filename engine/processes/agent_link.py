"""How rank 0 of several launched ranks reaches its agent: through a socket, or through its launcher's pipes."""

import json
import logging
import os
import socket
import time
from collections.abc import Mapping
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Protocol

log = logging.getLogger(__name__)

POLL_S = 0.5  # between two attempts to connect


class AgentLink(Protocol):
    """A connection to the agent. Its methods raise OSError or EOFError when the agent is gone."""

    def send(self, message: Mapping[str, Any]) -> None: ...

    def receive(self) -> dict[str, Any]: ...

    def close(self) -> None: ...


class AgentAddress(Protocol):
    """Where an agent is. `folder` is its trainer's folder."""

    folder: Path

    def connect(self) -> AgentLink | None:
        """Wait for the agent, at first and whenever it has disconnected. Return None if it does not come."""


class ListeningAgent:
    """An agent with a Unix socket. It may start later, disconnect, and return."""

    def __init__(self, path: Path, wait_s: float) -> None:
        self.folder = path.parent
        self._path = path
        self._wait_s = wait_s

    def connect(self) -> AgentLink | None:
        deadline = time.monotonic() + self._wait_s
        facts = {"socket": str(self._path), "host": socket.gethostname(), "waits_s": self._wait_s}
        log.info("waiting for the agent", extra=facts)
        while time.monotonic() < deadline:
            link = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            try:
                link.connect(str(self._path))
            except OSError:
                link.close()
                time.sleep(POLL_S)
            else:
                return SocketLink(Connection(link.detach()))
        return None


class PipedAgent:
    """An agent that has started the launcher. It can't return, so the ranks end with it."""

    def __init__(self, pipes: AgentLink, folder: Path) -> None:
        self.folder = folder
        self._unused_pipes = [pipes]

    def connect(self) -> AgentLink:
        if not self._unused_pipes:
            os._exit(1)  # the other ranks lose this peer and end, too
        return self._unused_pipes.pop()


class SocketLink:
    """An `AgentLink` through a Unix socket."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def send(self, message: Mapping[str, Any]) -> None:
        self._connection.send_bytes(json.dumps(message).encode())

    def receive(self) -> dict[str, Any]:
        return json.loads(self._connection.recv_bytes())

    def close(self) -> None:
        self._connection.close()
