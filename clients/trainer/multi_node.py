"""The agent's connection to ranks on several machines, which a launcher starts.

    agent ── Unix socket ── rank 0 ── torch.distributed ── rank 1 .. rank n-1, here and on other nodes

Imports no torch. The ranks' side is `engine.processes.multi_node`.
"""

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

from murmur.engine.task.job import Cancelled
from murmur.protocol.errors import OperatorError

log = logging.getLogger(__name__)

SOCKET = "ranks.sock"  # in the folder of a task's trainer
MAX_PATH_BYTES = 107  # maximum length of a Unix socket's path
CANCEL_POLL_S = 0.25  # interval of the checks whether the job was cancelled
HELLO_TIMEOUT_S = 5.0  # from connecting to the first message
WAIT_S = 120.0  # how long ranks may take to connect before a job fails


class Nodes:
    """Accepts the ranks of one task on a Unix socket: one group at a time, for that group's whole lifetime."""

    def __init__(self, folder: Path, nodes: int, how: str, wait_s: float = WAIT_S) -> None:
        """Start listening on a socket that only this user can access.

        Args:
            folder: The trainer's folder, in which the socket is created.
            nodes: The required number of machines.
            how: The command that starts the ranks, for error messages.
            wait_s: How long `meet` waits for ranks.
        """
        self._nodes = nodes
        self._start_command = how
        self._wait_s = wait_s

        self._path = socket_path(folder)
        self._path.unlink(missing_ok=True)
        self._listening = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        previous_umask = os.umask(0o177)  # only this user may connect
        try:
            self._listening.bind(str(self._path))
        finally:
            os.umask(previous_umask)
        self._listening.listen(4)
        log.info("waiting for this client's ranks", extra={"nodes": nodes, "start": how})

    def meet(self, reference: str, options: Mapping[str, Any], given_up: Callable[[], bool]) -> NodeRanks:
        """Wait for the next group of ranks to connect, and return it.

        Args:
            reference: Names the task, which is sent to the ranks with every job.
            options: The task's arguments.
            given_up: Tells whether to stop waiting.

        Raises:
            Cancelled: `given_up` returned True.
            OperatorError: No group connected in time, or one has the wrong number of nodes.
        """
        deadline = time.monotonic() + self._wait_s
        self._listening.settimeout(CANCEL_POLL_S)
        while time.monotonic() < deadline:
            if given_up():
                raise Cancelled("the job was cancelled before its ranks connected")
            try:
                link, _ = self._listening.accept()
            except TimeoutError:
                continue

            link.setblocking(True)
            group = NodeRanks(Connection(link.detach()), {"reference": reference, "options": dict(options)})
            if group.greeting is None or not group.alive:
                group.end()  # it connected and ended meanwhile
            elif group.nodes != self._nodes:
                group.end()
                raise OperatorError(
                    f"client.toml says nodes = {self._nodes}, but ranks of {group.nodes} connected: start them with "
                    f"{self._start_command} on {self._nodes}, or change nodes"
                )
            else:
                return group
        raise OperatorError(
            f"no ranks have connected from this client's {self._nodes} nodes: start them with {self._start_command}"
        )

    def close(self) -> None:
        self._listening.close()
        self._path.unlink(missing_ok=True)


class NodeRanks:
    """A group started by a launcher, with the same interface as `processes.RankProcesses`."""

    reporting_ranks = 1  # rank 0 reports for all

    def __init__(self, link: Connection, task: Mapping[str, Any]) -> None:
        """Wait briefly for rank 0's greeting, which stays None if it does not arrive."""
        self._link = link
        self._task = dict(task)
        self._send_lock = threading.Lock()
        self._ended = False
        self.greeting: dict[str, Any] | None = None
        with contextlib.suppress(OSError, EOFError, ValueError):
            if link.poll(HELLO_TIMEOUT_S):
                self.greeting = json.loads(link.recv_bytes())["hello"]

    @property
    def world(self) -> int:
        return int((self.greeting or {}).get("world", 0))

    @property
    def nodes(self) -> int:
        return int((self.greeting or {}).get("nodes", 0))

    @property
    def pids(self) -> tuple[int, ...]:
        """The process id of rank 0 only, because the others may be on other machines."""
        return (int((self.greeting or {}).get("pid", 0)),)

    @property
    def alive(self) -> bool:
        """Whether the group can take a job. Use it only between jobs, because it consumes a waiting message."""
        if self._ended:
            return False
        try:
            if not self._link.poll():
                return True
            # Between two jobs, rank 0 only reports failed ranks or its own end.
            self._link.recv_bytes()
        except OSError, EOFError:
            pass
        return False

    def send(self, message: dict[str, Any]) -> None:
        """Send a message to rank 0, which acts for all ranks. Any thread may call this. A job gets its task added."""
        if "job" in message:
            message = message | {"task": self._task}
        with self._send_lock, contextlib.suppress(OSError):
            self._link.send_bytes(json.dumps(message).encode())

    def receive(self, timeout_s: float) -> list[tuple[int, dict[str, Any]]]:
        """Wait up to `timeout_s` for messages, and return all that have arrived as (rank, message).

        All come from rank 0, but one with a "rank" is about that rank. A lost connection gives a "died" message, once.
        """
        messages: list[tuple[int, dict[str, Any]]] = []
        if self._ended:
            time.sleep(timeout_s)
            return messages
        try:
            while self._link.poll(0.0 if messages else timeout_s):
                message = json.loads(self._link.recv_bytes())
                messages.append((int(message.get("rank", 0)), message))
        except EOFError, OSError:
            self._ended = True
            messages.append((0, {"died": "the ranks on this client's nodes are gone", "signal": 1}))
        return messages

    def kill(self) -> None:
        """End the ranks: immediately if they are working, normally if they are idle."""
        self.send({"end": True})

    def end(self) -> None:
        self.kill()
        self._ended = True
        self._link.close()


def socket_path(folder: Path) -> Path:
    """Return the socket's path in a trainer's folder; raise OperatorError if it is too long for the system."""
    path = folder / SOCKET
    if len(os.fsencode(path)) > MAX_PATH_BYTES:
        raise OperatorError(
            f"{path} is longer than the {MAX_PATH_BYTES} bytes of a socket's path: choose a shorter workdir"
        )
    return path
