"""A central test on arrays, which are measured with the model, loss and metrics of a client's task."""

from dataclasses import dataclass
from typing import Any, cast

import numpy as np
from torch import Tensor
from torch.utils.data import TensorDataset

from murmur.engine.data.partitioning import as_array
from murmur.engine.task.task import Task, member
from murmur.protocol.errors import OperatorError

from ..central_test import CentralTest
from ..data.arrays import as_classes, has_classes, to_inputs, to_tensor


@dataclass(frozen=True, slots=True)
class ArrayTest:
    """The examples of a central test, and the number of rounds between tests."""

    examples: TensorDataset
    every: int = 1

    @classmethod
    def of(cls, arrays: object, every: int = 1) -> ArrayTest:
        """Convert a pair of inputs and targets to tensors, or raise OperatorError. Integer targets are classes."""
        if not isinstance(arrays, tuple | list) or len(arrays) != 2:
            raise OperatorError("test is neither a CentralTest nor a pair of inputs and targets")

        inputs, targets = cast(tuple[Any, Any], arrays)
        if len(inputs) != len(targets) or not len(inputs):
            raise OperatorError(f"the test has {len(inputs)} inputs and {len(targets)} targets: it needs equal numbers")
        labels = as_array(targets)
        if labels.dtype.kind in "UO":
            raise OperatorError("the test's targets are not numbers: give each class the same number as in training")
        if labels.dtype.kind in "iu" and targets is not inputs:  # bytes are classes then, and not pixels
            targets = as_classes(labels) if labels.size == len(labels) else labels.astype(np.int64)
        return cls(TensorDataset(to_inputs(inputs), _as_tensor(targets)), every)

    def for_task(self, task: Task) -> CentralTest:
        """Return the test for the clients that have this task."""
        inputs, targets = self.examples.tensors
        if targets.is_floating_point() and has_classes(task):
            targets = _as_tensor(as_classes(targets))
        return CentralTest(task=cast(Task, _WithTestData(task, TensorDataset(inputs, targets))), every=self.every)


class _WithTestData:
    """A task whose only data are the given test examples."""

    def __init__(self, task: Task, examples: TensorDataset) -> None:
        self._task = task
        self._examples = examples

    def data(self, split: str) -> TensorDataset | None:
        return self._examples if split == "test" else None

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not hasattr(self._task, name):
            raise AttributeError(name)
        return member(self._task, name)


def _as_tensor(values: Any) -> Tensor:
    return values if isinstance(values, Tensor) else to_tensor(np.asarray(values))
