"""Runs a coordinator or an agent as a real process, without the seconds that its imports take.

The processes are forked from `warm_process.py`. Their command line in `ps` is that of the warm process.
"""

import atexit
import json
import os
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path

from murmur.engine.machine.fork_server import start_fork_server
from murmur.engine.processes import RANK_MODULES

WARM_PROCESS = Path(__file__).with_name("warm_process.py")
FIRST_ENVIRONMENT = dict(os.environ)  # without the changes of the test that happens to start the warm process


class ForkedCommand:
    """`murmur ARGUMENTS` in a new process, with the methods of `subprocess.Popen` that tests need.

    Its output is appended to `log`. It gets this process's folder and variables, too late for any variable that is read
    during an import. An agent forks its trainers from this process's fork server.
    """

    def __init__(self, *arguments: str | Path, log: Path) -> None:
        self.args = [str(argument) for argument in arguments]
        self.returncode: int | None = None
        request = {"arguments": self.args, "folder": os.getcwd(), "environment": dict(os.environ)}

        self._status, other_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with other_end, log.open("ab") as output:
            descriptors = [other_end.fileno(), output.fileno()]
            if self.args[0] == "client":
                descriptors.append(start_fork_server(RANK_MODULES).fileno())
            socket.send_fds(_connect_to_warm_process(), [json.dumps(request).encode()], descriptors)
        self.pid = self._receive_number()

    def poll(self) -> int | None:
        with suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float = 60) -> int:
        """Return the exit code, which is negative if a signal ended the process."""
        if self.returncode is None:
            has_ended, _, _ = select.select([self._status], [], [], timeout)
            if not has_ended:
                raise subprocess.TimeoutExpired(self.args, timeout)
            self.returncode = self._receive_number()
            self._status.close()
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def _receive_number(self) -> int:
        message = self._status.recv(32)
        assert message, "the warm process has ended"
        return int(message)


@contextmanager
def running(*arguments: str | Path, log: Path) -> Iterator[None]:
    """Run a command until the end of the block. It must then end with exit code 0."""
    process = ForkedCommand(*arguments, log=log)
    try:
        yield
    finally:
        process.terminate()
        assert process.wait() == 0, log.read_text()


@cache
def _connect_to_warm_process() -> socket.socket:
    requests, other_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with other_end:
        process = subprocess.Popen(
            [sys.executable, "-P", WARM_PROCESS, str(other_end.fileno())],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            env=FIRST_ENVIRONMENT,
            pass_fds=[other_end.fileno()],
        )
    atexit.register(process.wait)
    atexit.register(process.kill)
    atexit.register(requests.close)
    return requests
