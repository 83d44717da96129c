"""A trainer's processes: forked from a server that has imported torch, with one socket pair each."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import signal
import sys
import threading
from collections.abc import Generator, Mapping
from multiprocessing import connection, forkserver, get_context
from multiprocessing.context import ForkServerProcess
from pathlib import Path
from types import ModuleType
from typing import Any

PRELOAD = ["murmur.clients.trainer.preload", "murmur.clients.trainer.trainer"]

_context = get_context("forkserver")
_main_hidden = threading.Lock()
_server_starts = threading.Lock()
_number = itertools.count()


def start_fork_server() -> None:
    """Start this process's fork server in the background, unless it runs; it imports torch."""
    with _server_starts:
        _context.set_forkserver_preload(PRELOAD)
        own = os.environ.copy()
        os.environ.update(
            # OpenMP threads spin while waiting, unless this is set before torch is imported. With several agents on the
            # same cores, steps of a small model were 2 to 15 times slower.
            OMP_WAIT_POLICY=own.get("OMP_WAIT_POLICY", "PASSIVE"),
            # The server uses this process's import path, without the current folder. Python 3.11 does not pass the path
            # to preloaded modules.
            PYTHONPATH=os.pathsep.join(filter(None, sys.path)),
            PYTHONSAFEPATH="1",
        )
        try:
            forkserver.ensure_running()
        finally:
            _set_environment(own)


def _set_environment(wanted: Mapping[str, str]) -> None:
    for name in os.environ.keys() - wanted.keys():
        del os.environ[name]
    os.environ.update(wanted)


class RankProcesses:
    """One group of ranks, from start to end; a new group is a new object, to avoid messages of dead ranks."""

    def __init__(
        self, world: int, reference: str, options: Mapping[str, Any], workdir: Path, log_file: Path | None
    ) -> None:
        self.world = world
        self.speakers = world
        self._what = (reference, dict(options))
        self._log_file = log_file
        self._rendezvous = workdir / f"rendezvous.{os.getpid()}.{next(_number)}"
        self._processes: list[ForkServerProcess] = []
        # Connection, which typeshed distinguishes from its Windows twin only by platform
        self._connections: list[Any] = []
        self._dead: set[int] = set()
        self._sending = threading.Lock()

    def start(self) -> None:
        """Fork the ranks; waits until the fork server has imported torch."""
        start_fork_server()  # it may have died
        self._tidy()
        reference, options = self._what
        for rank in range(self.world):
            parent, child = _context.Pipe()
            args = (rank, self.world, reference, options, child, self._rendezvous, self._log_file, os.environ.copy())
            process = _context.Process(target=_enter, args=args, name=f"murmur rank {rank}")
            with _without_main():
                process.start()
            child.close()
            self._processes.append(process)
            self._connections.append(parent)

    def send(self, message: dict[str, Any]) -> None:
        """Send to every rank, from any thread. Dead ranks are skipped, because `hear` reports them."""
        data = json.dumps(message).encode()
        with self._sending:
            for link in self._connections:
                with contextlib.suppress(OSError):
                    link.send_bytes(data)

    def hear(self, timeout_s: float) -> list[tuple[int, dict[str, Any]]]:
        """(rank, message) in order of arrival; a dead rank's last one is {"died": how, "signal": number}.

        signal: 0 for a rank that exited by itself.
        """
        messages: list[tuple[int, dict[str, Any]]] = []
        listened = [r for r in range(len(self._processes)) if r not in self._dead]
        links = [self._connections[r] for r in listened]
        ready = set(connection.wait([*links, *(self._processes[r].sentinel for r in listened)], timeout_s))
        for rank in listened:
            link = self._connections[rank]
            process = self._processes[rank]
            # A process's last messages may still be in the socket.
            over = process.sentinel in ready
            try:
                while link.poll():
                    messages.append((rank, json.loads(link.recv_bytes())))
            except (EOFError, OSError):
                over = True
            if over:
                self._dead.add(rank)
                process.join(1.0)
                code = process.exitcode
                messages.append((rank, {"died": _how(code), "signal": -code if code and code < 0 else 0}))
        return messages

    @property
    def pids(self) -> tuple[int, ...]:
        return tuple(process.pid for process in [*self._processes] if process.pid)

    @property
    def alive(self) -> bool:
        return not self._dead and all(process.is_alive() for process in self._processes)

    def kill(self) -> None:
        """Callable repeatedly from any thread; `end` cleans up."""
        for process in [*self._processes]:
            with contextlib.suppress(ValueError):  # `end` was called first
                process.kill()

    def end(self) -> None:
        """Kill the remaining ranks and wait for them."""
        self.kill()
        for process, link in zip(self._processes, self._connections, strict=True):
            process.join()
            process.close()
            link.close()
        self._processes = []
        self._connections = []
        self._rendezvous.unlink(missing_ok=True)

    def _tidy(self) -> None:
        """Delete rendezvous files of killed agents."""
        for left in self._rendezvous.parent.glob("rendezvous.*.*"):
            pid = left.name.split(".")[1]
            if pid.isdecimal() and not Path("/proc", pid).exists():
                left.unlink(missing_ok=True)


def _how(exitcode: int | None) -> str:
    if exitcode is None:
        return "it closed its connection"
    if exitcode >= 0:
        return f"it exited with {exitcode}"
    with contextlib.suppress(ValueError):
        name = signal.Signals(-exitcode).name
        hint = "; the kernel does that when memory runs out" if name == "SIGKILL" else ""
        return f"it was ended by {name}{hint}"
    return f"it was ended by signal {-exitcode}"


@contextlib.contextmanager
def _without_main() -> Generator[None]:
    """Hide the program's main module, because multiprocessing would import it again in every rank."""
    with _main_hidden:
        main = sys.modules["__main__"]
        sys.modules["__main__"] = ModuleType("__main__")
        try:
            yield
        finally:
            sys.modules["__main__"] = main


def _enter(
    rank: int,
    world: int,
    reference: str,
    options: Mapping[str, Any],
    link: connection.Connection,
    rendezvous: Path,
    log_file: Path | None,
    environment: dict[str, str],
) -> None:
    """A rank's entry point; defined here, so that the agent can refer to it without torch."""
    _set_environment(environment)  # the agent's current one, not the fork server's
    if log_file is not None:
        target = os.open(log_file, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        os.dup2(target, 1)
        os.dup2(target, 2)
        os.close(target)
    from ..engine.rank_process import main

    main(rank, world, reference, options, link, rendezvous)
