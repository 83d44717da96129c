"""Lets the simulated clients of one script load its data once.

Their starts are equal until the script uses its training data or a GPU. The first leaves a copy of its process there,
and each later start is a fork of that copy (`inside/forking.py`). So all share the data, and a restart is quick.
"""

import socket
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection
from multiprocessing.reduction import send_handle

from ..machine.fork_server import ForkedProcess, ForkServer
from .common_test import CommonTest


class SharedStart:
    """The connection to that copy. A worker that gets it by pickle makes its own.

    Attributes:
        test: What the clients measure alike.
        has_failed: Whether a start could not be copied.
        saved: The checkpoints that the clients have written.
    """

    def __init__(self) -> None:
        self.test = CommonTest()
        self.has_failed = False
        self.saved = set[str]()
        self._server: ForkServer | None = None
        self._common: object = None

    def __reduce__(self) -> tuple[type[SharedStart], tuple[()]]:
        return SharedStart, ()

    def fork(self, command: object, common: object, **output: int) -> ForkedProcess | None:
        """Return a fork for a command, or None if there is no copy for it.

        `common` is the part of the command that a fork can no longer change.
        """
        if self._server is None or common != self._common:
            return None
        try:
            return self._server.fork(partial(_command_of_fork, command), **output)
        except ConnectionError:
            self.has_failed = True
            return None

    def ask_for_copy(self, process: ForkedProcess, common: object) -> None:
        """Let a new start leave the copy for later ones, if it can."""
        self.close()
        own_end, script_end = socket.socketpair()
        with script_end, suppress(OSError):  # if it has died already, its exit code says why
            send_handle(process.link, script_end.fileno(), process.pid)
        self._server = ForkServer(own_end)
        self._common = common

    def close(self) -> None:
        """End the copy. Its forks go on."""
        if self._server is not None:
            self._server.close()
        self._server = None


def _command_of_fork(command: object, _link: Connection) -> object:
    return command
