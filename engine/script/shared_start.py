"""Lets the simulated clients of one script load its data once.

Their starts are equal until the script's training data is divided. The first leaves a copy of its process there, and
each later start is a fork of that copy (`inside/forking.py`). So all share the data's memory, and a restart is quick.
"""

import socket
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection
from multiprocessing.reduction import send_handle

from murmur.protocol.metrics import Totals

from ..machine.fork_server import ForkedProcess, ForkServer


class SharedStart:
    """The connection to that copy. A worker that gets it by pickle makes its own.

    Attributes:
        measured: The last version that a client has begun to measure on common test data, and its metrics.
        saved: The checkpoints that the clients have written.
    """

    def __init__(self) -> None:
        self.measured: tuple[object, Future[Totals]] | None = None
        self.saved = set[str]()
        self._server: ForkServer | None = None
        self._common: object = None

    def __reduce__(self) -> tuple[type[SharedStart], tuple[()]]:
        return SharedStart, ()

    def start(
        self, command: object, common: object, start_anew: Callable[[], ForkedProcess], **output: int
    ) -> ForkedProcess:
        """Return a fork for a command if there is a copy, and otherwise a new start that may leave one.

        `common` is the part of the command that a fork can no longer change.
        """
        if self._server is not None and common == self._common:
            with suppress(ConnectionError):  # the script could not be copied
                return self._server.fork(partial(_command_of_fork, command), **output)

        self.close()
        process = start_anew()
        own_end, script_end = socket.socketpair()
        with script_end, suppress(OSError):  # if it has died already, its exit code says why
            send_handle(process.link, script_end.fileno(), process.pid)
        self._server = ForkServer(own_end)
        self._common = common
        return process

    def close(self) -> None:
        """End the copy. Its forks go on."""
        if self._server is not None:
            self._server.close()
        self._server = None


def _command_of_fork(command: object, _link: Connection) -> object:
    return command
