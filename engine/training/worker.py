"""The interface of a task that does whole jobs by itself."""

from collections.abc import Callable, Mapping
from typing import Protocol

from torch import Tensor

from ..compute.ranks import Ranks
from ..task.job import Job, JobProgress, Result


class Worker(Protocol):
    """A task that runs jobs itself instead of using the engine's loop, such as a Flower app in `engine.flower`."""

    def first(self) -> tuple[Mapping[str, Tensor], frozenset[str]]:
        """Return the run's initial tensors by name, and the names of those that are buffers."""
        ...

    def work(
        self, job: Job, ranks: Ranks, report: Callable[[JobProgress], None] | None, stop: Callable[[], bool] | None
    ) -> Result:
        """Run the job on every rank; rank 0 writes the update. `report` and `stop` are those of `run_job`."""
        ...
