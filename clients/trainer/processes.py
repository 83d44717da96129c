"""A trainer's processes: forked from a server that has imported torch, with one socket pair each."""

import contextlib
import itertools
import json
import os
import signal
import threading
from collections.abc import Callable, Mapping
from functools import partial
from multiprocessing import connection
from pathlib import Path
from typing import Any

from murmur.engine.machine.fork_server import ForkedProcess, fork
from murmur.engine.processes import RANK_MODULES

from .rank_entry import run_rank

_group_numbers = itertools.count()


def _fork(function: Callable[[connection.Connection], None], log_file: Path | None) -> ForkedProcess:
    """Run a function in a new process, with its output in the log file, if any."""
    with contextlib.ExitStack() as stack:
        output: dict[str, int] = {}
        if log_file is not None:
            log_descriptor = os.open(log_file, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
            stack.callback(os.close, log_descriptor)
            output = {"stdout": log_descriptor, "stderr": log_descriptor}

        return fork(function, RANK_MODULES, **output)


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
        self._processes: list[ForkedProcess] = []
        self._dead: set[int] = set()
        self._send_lock = threading.Lock()

    def start(self, environment: Mapping[str, str]) -> None:
        """Fork the ranks with these environment variables, waiting until the fork server has imported torch."""
        self._delete_stale_rendezvous()
        for rank in range(self.world):
            entry = partial(
                run_rank, rank, self.world, self._reference, self._options, self._rendezvous, dict(environment)
            )
            self._processes.append(_fork(entry, self._log_file))

    def send(self, message: dict[str, Any]) -> None:
        """Send to every rank, from any thread. Dead ranks are skipped, because `receive` reports them."""
        encoded = json.dumps(message).encode()
        with self._send_lock:
            for process in self._processes:
                with contextlib.suppress(OSError):
                    process.link.send_bytes(encoded)

    def receive(self, timeout_s: float) -> list[tuple[int, dict[str, Any]]]:
        """Wait up to `timeout_s` for messages, and return all that have arrived as (rank, message).

        Each rank's messages are in order. A dead rank's last one is {"died": description, "signal": number}, where the
        number is 0 if it exited by itself.
        """
        live_ranks = [rank for rank in range(len(self._processes)) if rank not in self._dead]
        links = [self._processes[rank].link for rank in live_ranks]
        sentinels = [self._processes[rank].sentinel for rank in live_ranks]  # each is ready once its process has ended
        ready = set(connection.wait([*links, *sentinels], timeout_s))

        messages: list[tuple[int, dict[str, Any]]] = []
        for rank in live_ranks:
            process = self._processes[rank]
            has_ended = process.sentinel in ready
            try:
                while process.link.poll():  # even an ended process's last messages may still be in the socket
                    messages.append((rank, json.loads(process.link.recv_bytes())))
            except EOFError, OSError:
                has_ended = True

            if has_ended:
                self._dead.add(rank)
                exit_code = process.wait(1.0)
                signal_number = -exit_code if exit_code and exit_code < 0 else 0
                messages.append((rank, {"died": _describe_exit(exit_code), "signal": signal_number}))
        return messages

    @property
    def pids(self) -> tuple[int, ...]:
        return tuple(process.pid for process in [*self._processes])

    @property
    def alive(self) -> bool:
        return not self._dead and all(process.wait(0) is None for process in self._processes)

    def kill(self) -> None:
        """Kill the ranks without waiting. Any thread may call this, repeatedly; `end` cleans up."""
        for process in [*self._processes]:
            process.kill()

    def end(self) -> None:
        """Kill the remaining ranks and wait for them."""
        self.kill()
        for process in self._processes:
            process.close()
        self._processes = []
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
