"""Undoes calls of a task's code that no agent would make, because even `data` may change the task."""

import logging
from collections.abc import Iterable
from contextlib import nullcontext
from typing import Any

import numpy as np
from torch import nn

from ..compute.devices import default_device
from ..compute.randomness import seeded_for_data
from ..compute.snapshot import Snapshot, mutable_parts, size_of, within_limit
from ..compute.undo import untraced
from ..data.digests import digest_of
from ..data.sources import example_count, read
from ..loss.state import loss_parts
from ..task.task import Task, task_imports

log = logging.getLogger(__name__)

MAX_COPIED_VALUES = 2_000_000  # of a task's tensors and arrays; larger ones are only sampled
SAMPLED_VALUES = 1024


class FixedData:
    """Marks a task whose `data` changes nothing. Saving its state would copy the data of all clients, for each one."""


def count_training_examples(client: str, task: Task) -> int | None:
    """Return the size of the training data that a client has in a run, or None if it has none."""
    undone = nullcontext() if isinstance(task, FixedData) else untraced(StateBeforeReading(task))
    with task_imports(task), seeded_for_data(client, "train", default_device()), undone:
        dataset = read(task, "train")
    return example_count(dataset) if dataset is not None else None


class StateBeforeReading:
    """The state of a task before calls of its `data`. If these only fill its caches, it is not restored."""

    def __init__(self, task: Task) -> None:
        self._attributes = _SavedTasks([task])

    def restore(self) -> None:
        if self._attributes.has_large_changes() or not self._attributes.snapshot.has_only_grown():
            self._attributes.restore()


class TasksState:
    """The state of anything that these tasks hold, and of their losses."""

    def __init__(self, tasks: Iterable[Task]) -> None:
        tasks = list(tasks)
        self._losses = Snapshot(part for task in tasks for part in loss_parts(task))
        self._attributes = _SavedTasks(tasks)

    def restore(self) -> None:
        self._attributes.restore()
        self._losses.restore()


class _SavedTasks:
    """The attributes of tasks, with everything that they refer to."""

    def __init__(self, tasks: Iterable[Task]) -> None:
        parts = mutable_parts(getattr(task, "__dict__", {}) for task in tasks)
        copied = within_limit(parts, MAX_COPIED_VALUES)
        copied_ids = {*map(id, copied)}
        self.snapshot = Snapshot(copied)
        # The tensors of a model that the task holds are loaded again for each job.
        modules = [part for part in parts if isinstance(part, nn.Module)]
        model_ids = {id(tensor) for module in modules for tensor in (*module.parameters(False), *module.buffers(False))}
        self._samples = [
            (part, _sample(part)) for part in parts if id(part) not in copied_ids and id(part) not in model_ids
        ]

    def has_large_changes(self) -> bool:
        return any(_sample(part) != sample for part, sample in self._samples)

    def restore(self) -> None:
        """Restore the tasks, unless a large array has changed. A flag that says so must then stay too."""
        if not self.has_large_changes():
            self.snapshot.restore()
        else:
            log.warning(
                "the task changes a large array that it holds, and a simulation calls data() more than once: unless "
                "the task makes that change only once, move it to __init__"
            )


def _sample(values: Any) -> bytes:
    """Return a hash of evenly spaced values of a tensor or an array."""
    positions = np.linspace(0, size_of(values) - 1, SAMPLED_VALUES).astype(np.int64)
    return digest_of(values[np.unravel_index(positions, values.shape)] if values.ndim else values)
