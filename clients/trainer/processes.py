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
_main_module_lock = threading.Lock()
_fork_server_lock = threading.Lock()
_group_numbers = itertools.count()


def start_fork_server() -> None:
    """Start this process's fork server in the background, unless it is running. The server imports torch.

    It inherits its settings through environment variables, which are restored here afterwards.
    """
    with _fork_server_lock:
        _context.set_forkserver_preload(PRELOAD)
        original = os.environ.copy()
        os.environ.update(
            # OpenMP threads spin while waiting, unless this is set before torch is imported. With several agents on the
            # same cores, steps of a small model were 2 to 15 times slower.
            OMP_WAIT_POLICY=original.get("OMP_WAIT_POLICY", "PASSIVE"),
            # The server uses this process's import path, without the current folder. Python 3.11 does not pass the path
            # to preloaded modules.
            PYTHONPATH=os.pathsep.join(filter(None, sys.path)),
            PYTHONSAFEPATH="1",
        )
        try:
            forkserver.ensure_running()
        finally:
            _set_environment(original)


def _set_environment(variables: Mapping[str, str]) -> None:
    """Replace all of this process's environment variables."""
    for name in os.environ.keys() - variables.keys():
        del os.environ[name]
    os.environ.update(variables)


class RankProcesses:
    """One group of ranks, from start to end. A new group is a new object, so it gets no messages of dead ranks."""

    def __init__(
        self, world: int, reference: str, options: Mapping[str, Any], workdir: Path, log_file: Path | None
    ) -> None:
        self.world = world
        self.reporting_ranks = world  # each rank reports for itself
        self._reference = reference
        self._options = dict(options)
        self._log_file = log_file
        self._rendezvous = workdir / f"rendezvous.{os.getpid()}.{next(_group_numbers)}"
        self._processes: list[ForkServerProcess] = []
        # Connection, which typeshed distinguishes from its Windows twin only by platform
        self._connections: list[Any] = []
        self._dead: set[int] = set()
        self._send_lock = threading.Lock()

    def start(self, environment: Mapping[str, str]) -> None:
        """Fork the ranks with these environment variables, waiting until the fork server has imported torch."""
        start_fork_server()  # it may have died
        self._delete_stale_rendezvous()
        for rank in range(self.world):
            parent, child = _context.Pipe()
            args = (
                rank,
                self.world,
                self._reference,
                self._options,
                child,
                self._rendezvous,
                self._log_file,
                dict(environment),
            )
            process = _context.Process(target=_run_rank, args=args, name=f"murmur rank {rank}")
            with _without_main():
                process.start()
            child.close()
            self._processes.append(process)
            self._connections.append(parent)

    def send(self, message: dict[str, Any]) -> None:
        """Send to every rank, from any thread. Dead ranks are skipped, because `receive` reports them."""
        encoded = json.dumps(message).encode()
        with self._send_lock:
            for link in self._connections:
                with contextlib.suppress(OSError):
                    link.send_bytes(encoded)

    def receive(self, timeout_s: float) -> list[tuple[int, dict[str, Any]]]:
        """Wait up to `timeout_s` for messages, and return all that have arrived as (rank, message).

        Each rank's messages are in order. A dead rank's last one is {"died": description, "signal": number}, where the
        number is 0 if it exited by itself.
        """
        live_ranks = [rank for rank in range(len(self._processes)) if rank not in self._dead]
        links = [self._connections[rank] for rank in live_ranks]
        sentinels = [self._processes[rank].sentinel for rank in live_ranks]  # each is ready once its process has ended
        ready = set(connection.wait([*links, *sentinels], timeout_s))

        messages: list[tuple[int, dict[str, Any]]] = []
        for rank in live_ranks:
            link = self._connections[rank]
            process = self._processes[rank]
            has_ended = process.sentinel in ready
            try:
                while link.poll():  # even an ended process's last messages may still be in the socket
                    messages.append((rank, json.loads(link.recv_bytes())))
            except (EOFError, OSError):
                has_ended = True

            if has_ended:
                self._dead.add(rank)
                process.join(1.0)
                exit_code = process.exitcode
                signal_number = -exit_code if exit_code and exit_code < 0 else 0
                messages.append((rank, {"died": _describe_exit(exit_code), "signal": signal_number}))
        return messages

    @property
    def pids(self) -> tuple[int, ...]:
        return tuple(process.pid for process in [*self._processes] if process.pid)

    @property
    def alive(self) -> bool:
        return not self._dead and all(process.is_alive() for process in self._processes)

    def kill(self) -> None:
        """Kill the ranks without waiting. Any thread may call this, repeatedly; `end` cleans up."""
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

    def _delete_stale_rendezvous(self) -> None:
        """Delete rendezvous files of killed agents."""
        for path in self._rendezvous.parent.glob("rendezvous.*.*"):
            pid = path.name.split(".")[1]
            if pid.isdecimal() and not Path("/proc", pid).exists():
                path.unlink(missing_ok=True)


def _describe_exit(exitcode: int | None) -> str:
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
    with _main_module_lock:
        main = sys.modules["__main__"]
        sys.modules["__main__"] = ModuleType("__main__")
        try:
            yield
        finally:
            sys.modules["__main__"] = main


def _run_rank(
    rank: int,
    world: int,
    reference: str,
    options: Mapping[str, Any],
    link: connection.Connection,
    rendezvous: Path,
    log_file: Path | None,
    environment: dict[str, str],
) -> None:
    """Set up a new rank's environment and log file, and run its jobs.

    This is a rank's entry point. It is defined here so that the agent can refer to it without importing torch.
    """
    _set_environment(environment)  # the agent's current one, not the fork server's
    if log_file is not None:
        log_descriptor = os.open(log_file, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        os.dup2(log_descriptor, 1)  # standard output
        os.dup2(log_descriptor, 2)  # standard error
        os.close(log_descriptor)
    from ..engine.rank_process import main

    main(rank, world, reference, options, link, rendezvous)
