"""Common parts of all workers: training a part of a cohort, and reporting errors."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch

from murmur.engine.compute.devices import free_gpu_memory
from murmur.engine.task.check_result import CheckResult, Report
from murmur.engine.task.error_text import TASK_FAILURE, task_failure_text, traceback_text
from murmur.engine.task.job import Result
from murmur.engine.task.local_state import LocalState
from murmur.protocol.errors import BadUpdate, ContractViolated, MurmurError, NoTrainingData, OperatorError
from murmur.protocol.recipe import Recipe
from murmur.protocol.tensors import Layout

from ..federation import Federation
from .base import CohortJob, Diverged, PartialSum, Unsuited, has_plain_rounds
from .batched.backend import Vectorized
from .common import Common
from .sequential import Sequential

Message = dict[str, Any]  # a JSON value


class WorkerTrainer:
    """The sequential and the vectorized backend of a worker process, which computes on one thread."""

    def __init__(
        self,
        federation: Federation,
        recipe: Recipe,
        layout: Layout,
        home: Path,
        *,
        local_state: LocalState | None = None,
        on_client: Callable[[int], None] = lambda _: None,
    ) -> None:
        """Limit torch to one thread and set up sequential training. The vectorized backend is created on first use.

        Args:
            layout: The names, shapes and types of the model's tensors.
            home: This worker's folder for updates.
            local_state: Where clients keep their state between rounds; by default in `home`.
            on_client: Called before each client that is trained sequentially, with its index in the job's cohort.
        """
        torch.set_num_threads(1)

        # A worker does not need the server's Flower strategy, which may not be installed on other machines.
        strategy = recipe.strategy.model_copy(update={"flower": "", "flower_options": {}})
        recipe = recipe.model_copy(update={"strategy": strategy})

        # The parent reports the findings, because other workers have the same ones.
        federation.findings = Report()
        self._federation = federation
        self._recipe = recipe
        self._layout = layout
        self._common = Common()
        self._sequential = Sequential(
            federation, recipe, layout, home, common=self._common, local_state=local_state, on_client=on_client
        )
        self._vectorized: Vectorized | None = None

    @property
    def findings(self) -> list[CheckResult]:
        """What this worker's checks have found so far."""
        return self._federation.findings.findings

    def part(self, work: CohortJob, *, together: bool) -> PartialSum:
        """Return the sum over the job's clients in a plain round.

        Args:
            together: Whether to train them in one computation instead of one after the other.

        Raises:
            Unsuited: They can't be trained together, or don't fit into the GPU's memory together.
        """
        if not together:
            self._drop_vectorized()
            return self._sequential.part(work)
        if self._vectorized is None:
            self._vectorized = Vectorized(self._federation, self._recipe, self._layout, common=self._common)
        try:
            return self._vectorized.part(work)
        except MurmurError, Unsuited:
            raise
        except Exception as error:  # if the task itself fails, sequential training reports that with the client's name
            raise Unsuited(f"{type(error).__name__}: {error}") from None

    def _drop_vectorized(self) -> None:
        """Free the vectorized backend's memory, also for other workers on the same GPU."""
        if self._vectorized is not None:
            self._vectorized.close()
            self._vectorized = None
            free_gpu_memory()

    def each(self, work: CohortJob) -> Iterator[tuple[str, Result]]:
        """Train the clients one after the other and yield their results, as `CohortTrainer.each` does."""
        return self._sequential.each(work)


def suits_vectorized(federation: Federation, recipe: Recipe, layout: Layout) -> bool:
    """Return whether workers should first try to train clients together."""
    if not has_plain_rounds(recipe, layout):  # workers train clients together only for sums
        return False
    try:
        Vectorized(federation, recipe, layout, common=Common())
    except Unsuited:
        return False
    return True


def error_message(error: Exception) -> Message:
    """Return an error as JSON, from which `error_from_message` rebuilds it in the parent process."""
    notes: list[str] = getattr(error, "__notes__", [])
    return {
        "error": type(error).__name__,
        "text": getattr(error, "detail", str(error)),
        "notes": notes,
        "trace": traceback_text(error),
        TASK_FAILURE: task_failure_text(error),
    }


def error_from_message(message: Message) -> Exception:
    """Rebuild the error that a worker reported with `error_message`.

    The errors that the simulation handles keep their class. Any other, such as one of the task, becomes a RuntimeError
    with the original class name and the worker's traceback.
    """
    known_classes: dict[str, Callable[[str], Exception]] = {
        cls.__name__: cls for cls in (OperatorError, NoTrainingData, ContractViolated, BadUpdate, Unsuited, Diverged)
    }
    class_name = message["error"]
    if class_name in known_classes:
        error = known_classes[class_name](message["text"])
    else:
        error = RuntimeError(f"{class_name}: {message['text']}")
        setattr(error, TASK_FAILURE, message.get(TASK_FAILURE))

    for note in message["notes"]:
        error.add_note(note)
    if class_name not in known_classes:
        error.add_note(f"in a worker process:\n{message['trace']}")
    return error
