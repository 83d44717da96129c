"""Refuses a script that trains in processes which it starts itself. The engine has a link to only the first one."""

import multiprocessing
import os
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from typing import Any, NoReturn, cast

from murmur.protocol.errors import OperatorError

from ..host import Host, host
from .patches import Patch

REFUSAL = (
    "the script trains in a process that it has started itself: start its ranks with torch.multiprocessing.spawn, or "
    "write it for torchrun"
)


class OwnProcesses:
    """A process of the script may load data. If one calls Murmur, the first process fails with the refusal."""

    def __init__(self, fail: Callable[[BaseException], NoReturn], stack: ExitStack) -> None:
        self._fail = fail
        self.begin_here()
        stack.enter_context(Patch.START_PROCESS.replaced_by(self._start))

    def begin_here(self) -> None:
        """Take this process for the script's first."""
        self._pid = os.getpid()
        self._calls, self._caller = cast(tuple[Connection, Connection], multiprocessing.Pipe(duplex=False))
        threading.Thread(target=self._wait_for_call, name="own processes", daemon=True).start()

    def require_first(self) -> None:
        """Never return in a forked process, which has a copy of the host."""
        if os.getpid() != self._pid:
            _refuse(self._caller)

    def _start(self, start: Callable[[BaseProcess], None], process: BaseProcess) -> None:
        vars(process)["_murmur_host"] = _HostOfSpawned(self._caller)
        start(process)

    def _wait_for_call(self) -> None:
        with suppress(EOFError, OSError):
            self._calls.recv_bytes()
            self._fail(OperatorError(REFUSAL).without_data())


class _HostOfSpawned:
    """Becomes the host of a process that is not forked, when that unpickles its `Process`."""

    def __init__(self, caller: Connection) -> None:
        self._caller = caller

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        host.set(cast(Host, self))

    def report(self, metrics: dict[str, Any]) -> None:
        """A report alone is no training."""

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        _refuse(self._caller)


def _refuse(caller: Connection) -> NoReturn:
    """Tell the first process, which ends this one."""
    caller.send_bytes(b"")
    while True:
        threading.Event().wait()
