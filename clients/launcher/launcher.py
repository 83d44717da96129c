"""Starts `murmur client ranks --stdio` through a site's command, and waits until it answers. Imports no torch."""

import math
import os
import shlex
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from murmur import __version__
from murmur.engine.task.job import Cancelled
from murmur.protocol.errors import OperatorError, from_problem

from ..settings import VARIABLES
from .process import LaunchedProcess
from .sandbox import Sandbox

POLL_S = 0.25  # between two checks whether to stop waiting
_ARGUMENTS = ("client", "ranks", "--stdio")
_RANK_VARIABLES = ("RANK", "SLURM_PROCID")  # an agent that is itself in a job must not pass these on


class TrainerNotStarted(OperatorError):
    """The launcher, the sandbox or the machine behind them failed before the task got any work."""

    title = "The site's machine could not start the trainer"


@dataclass(frozen=True, kw_only=True, slots=True)
class Launcher:
    """How a site starts a trainer.

    Attributes:
        command: The site's command, to which Murmur's is appended. If it is empty, Murmur's runs on this machine.
        queue_s: How long to wait for the trainer to start; 0 for no limit.
        sandbox: Confines the trainer wherever it starts.
        data: A file or folder that the trainer must be able to read, or empty.
        current_folder: Where the trainer starts. If it is empty, the command decides. A sandbox needs one.
        while_queued: Gives a context that lasts for the wait of the run with this id.
    """

    command: tuple[str, ...] = ()
    queue_s: float = 0.0
    sandbox: Sandbox | None = None
    data: str = ""
    current_folder: str = ""
    while_queued: Callable[[str], AbstractContextManager[object]] = nullcontext

    def start(
        self, request: Mapping[str, Any], run: str = "", given_up: Callable[[], bool] = lambda: False
    ) -> tuple[LaunchedProcess, dict[str, Any]]:
        """Start a process with a request, and return it with its greeting. The caller must `end` it.

        Raises:
            Cancelled: `given_up` returned True.
            TrainerNotStarted: The command failed, took longer than `queue_s`, or started something unusable.
        """
        murmur = ("murmur",) if self.command else (sys.executable, "-P", "-m", "murmur")
        command = (*self.command, *murmur, *_ARGUMENTS)
        try:
            process = LaunchedProcess(command, _environment())
        except OSError as error:
            raise TrainerNotStarted(
                f"the launcher can't be started: check [trainer] in client.toml ({error})"
            ) from None

        sandbox = asdict(self.sandbox) if self.sandbox else None
        process.send({"version": __version__, "sandbox": sandbox, "data": self.data, "folder": self.current_folder})
        process.send(request)
        try:
            with self.while_queued(run) if self.command else nullcontext():
                answer = self._wait_for_answer(process, given_up)
            if "hello" in answer:
                return process, answer["hello"]
            if "failed" in answer:
                refusal = from_problem(answer["failed"]["problem"])
                raise TrainerNotStarted(refusal.detail, **refusal.facts)
            if not self.command:
                raise TrainerNotStarted(f"the trainer ended while it started ({process.last_output or 'no output'})")
            raise TrainerNotStarted(
                "the launcher ended before the trainer started: check [trainer] in client.toml "
                f"({shlex.join(command)}: {process.last_output or 'no output'})"
            )
        except BaseException:
            process.end(exit_s=0)
            raise

    def _wait_for_answer(self, process: LaunchedProcess, given_up: Callable[[], bool]) -> dict[str, Any]:
        deadline = time.monotonic() + (self.queue_s or math.inf)
        while time.monotonic() < deadline:
            if given_up():
                raise Cancelled("the job was cancelled before its trainer started")
            if (answer := process.receive(POLL_S)) is not None:
                return answer
        raise TrainerNotStarted(
            "the trainer did not start in time: raise [trainer] queue_s in client.toml"
        ).without_data()


def _environment() -> dict[str, str]:
    """Return the agent's variables without its own settings and rank, and with this `murmur` first on the path."""
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(VARIABLES) and name not in _RANK_VARIABLES
    }
    environment["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), *os.get_exec_path()])
    return environment
