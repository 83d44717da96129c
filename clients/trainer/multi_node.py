"""The agent's connection to ranks on several machines, which a launcher starts.

    agent ── Unix socket ── rank 0 ── torch.distributed ── rank 1 .. rank n-1, here and on other nodes

Imports no torch. The ranks' side is `engine.parallel.multi_node`.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import socket
import threading
import time
from collections.abc import Callable, Mapping
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from murmur.protocol.errors import OperatorError

from ..job import Cancelled

log = logging.getLogger(__name__)

SOCKET = "ranks.sock"  # in the folder of a task's trainer
LONGEST_PATH = 107  # maximum length of a Unix socket's path
ASK_S = 0.25  # between two checks whether the job was cancelled
HELLO_S = 5.0  # from connecting to the first message
WAIT_S = 120.0  # for ranks to connect before a job fails


class Nodes:
    """Accepts the ranks of one task: one group at a time, for its whole lifetime.

    nodes: required number of machines. how: the command that starts them, for error messages.
    """

    def __init__(self, folder: Path, nodes: int, how: str, wait_s: float = WAIT_S) -> None:
        self._nodes = nodes
        self._how = how
        self._wait_s = wait_s
        self._path = socket_path(folder)
        self._path.unlink(missing_ok=True)
        self._listening = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        before = os.umask(0o177)
        try:
            self._listening.bind(str(self._path))
        finally:
            os.umask(before)
        self._listening.listen(4)
        log.info("waiting for this client's ranks", extra={"nodes": nodes, "start": how})

    def meet(self, reference: str, options: Mapping[str, Any], given_up: Callable[[], bool]) -> NodeRanks:
        """The next group of ranks for this task.

        Raises OperatorError if none connects in time, or one has another number of nodes; Cancelled when given up.
        """
        until = time.monotonic() + self._wait_s
        self._listening.settimeout(ASK_S)
        while time.monotonic() < until:
            if given_up():
                raise Cancelled("the job was cancelled before its ranks connected")
            try:
                link, _ = self._listening.accept()
            except TimeoutError:
                continue
            link.setblocking(True)
            group = NodeRanks(Connection(link.detach()), {"reference": reference, "options": dict(options)})
            if group.hello is None or not group.alive:
                group.end()  # it connected and ended meanwhile
            elif group.nodes != self._nodes:
                group.end()
                raise OperatorError(
                    f"client.toml says nodes = {self._nodes}, but ranks of {group.nodes} connected: start them with "
                    f"{self._how} on {self._nodes}, or change nodes"
                )
            else:
                return group
        raise OperatorError(
            f"no ranks have connected from this client's {self._nodes} nodes: start them with {self._how}"
        )

    def close(self) -> None:
        self._listening.close()
        self._path.unlink(missing_ok=True)


class NodeRanks:
    """A group started by a launcher, with the same interface as `processes.RankProcesses`."""

    speakers = 1  # rank 0 reports for all

    def __init__(self, link: Connection, task: Mapping[str, Any]) -> None:
        self._link = link
        self._task = dict(task)
        self._sending = threading.Lock()
        self._over = False
        self.hello: dict[str, Any] | None = None
        with contextlib.suppress(OSError, EOFError, ValueError):
            if link.poll(HELLO_S):
                self.hello = json.loads(link.recv_bytes())["hello"]

    @property
    def world(self) -> int:
        return int((self.hello or {}).get("world", 0))

    @property
    def nodes(self) -> int:
        return int((self.hello or {}).get("nodes", 0))

    @property
    def pids(self) -> tuple[int, ...]:
        """Only rank 0's; the others may be on other machines."""
        return (int((self.hello or {}).get("pid", 0)),)

    @property
    def alive(self) -> bool:
        if self._over:
            return False
        try:
            if not self._link.poll():
                return True
            # Between two jobs, rank 0 only reports failed ranks or its own end.
            self._link.recv_bytes()
        except (OSError, EOFError):
            pass
        return False

    def send(self, message: dict[str, Any]) -> None:
        """Send to rank 0, from any thread, which forwards it; a job includes its task."""
        whole = message | {"task": self._task} if "job" in message else message
        with self._sending, contextlib.suppress(OSError):
            self._link.send_bytes(json.dumps(whole).encode())

    def hear(self, timeout_s: float) -> list[tuple[int, dict[str, Any]]]:
        """Like `RankProcesses.hear`. A message with a "rank" is about that one."""
        messages: list[tuple[int, dict[str, Any]]] = []
        if self._over:
            time.sleep(timeout_s)
            return messages
        try:
            while self._link.poll(0.0 if messages else timeout_s):
                message = json.loads(self._link.recv_bytes())
                messages.append((int(message.get("rank", 0)), message))
        except (EOFError, OSError):
            self._over = True
            messages.append((0, {"died": "the ranks on this client's nodes are gone", "signal": 1}))
        return messages

    def kill(self) -> None:
        """End the ranks: immediately if they are working, normally if they are idle."""
        self.send({"end": True})

    def end(self) -> None:
        self.kill()
        self._over = True
        self._link.close()


def socket_path(folder: Path) -> Path:
    """The socket's path in a trainer's folder; raises OperatorError if it is too long for the system."""
    path = folder / SOCKET
    if len(os.fsencode(path)) > LONGEST_PATH:
        raise OperatorError(
            f"{path} is longer than the {LONGEST_PATH} bytes of a socket's path: choose a shorter workdir"
        )
    return path
