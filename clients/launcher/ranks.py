"""The ranks behind a site's launcher, as the agent's trainer sees them. Their own side is `serving`."""

from collections.abc import Mapping
from typing import Any

from murmur.protocol.recipes.training import Parallel

from .process import LaunchedProcess


class LauncherRanks:
    """A group with the same interface as `trainer.processes.RankProcesses`.

    Attributes:
        plan: The parallel plan that they were started for.
    """

    pids: tuple[int, ...] = ()  # they may be on other machines

    def __init__(
        self, process: LaunchedProcess, hello: Mapping[str, Any], task: Mapping[str, Any], plan: Parallel
    ) -> None:
        self.plan = plan
        self.world = int(hello["world"])
        self.reporting_ranks = int(hello.get("reporting", 1))
        self._process = process
        self._task = dict(task)

    @property
    def alive(self) -> bool:
        """Whether the group can take a job. Between two jobs, a message only reports its end."""
        return self._process.is_idle

    def send(self, message: dict[str, Any]) -> None:
        """Send a message to all ranks, from any thread. A job gets its task added."""
        if "job" in message:
            message = message | {"task": self._task}
        self._process.send(message)

    def receive(self, timeout_s: float) -> list[tuple[int, dict[str, Any]]]:
        """Wait up to `timeout_s` for a message, and return it as a list of (rank, message)."""
        message = self._process.receive(timeout_s)
        return [] if message is None else [(int(message.get("rank", 0)), message)]

    def kill(self) -> None:
        """End the ranks without waiting: immediately if they are working, normally if they are idle."""
        self.send({"end": True})

    def end(self) -> None:
        self.kill()
        self._process.end()
