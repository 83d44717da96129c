"""Limits a task to a few examples, for a short training that measures speed and memory."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import IterableDataset, Subset, TensorDataset

from ...task import load_task


class Sampled:
    """The task named by `reference` with at most `train` and `test` examples; otherwise unchanged.

    memory: prefix of files to which each process on a GPU writes torch's peak memory during evaluation.
    """

    def __init__(self, reference: str, options: Mapping[str, Any], train: int, test: int, memory: str) -> None:
        self._task: Any = load_task(reference, options)
        self._most = {"train": train, "test": test, "validation": test}
        self._memory = memory
        self.contract = None  # already checked

    def __getattr__(self, name: str) -> Any:
        own = getattr(self._task, name)
        if name == "examples":
            return lambda split: min(own(split), self._most[split])
        if name == "labels":
            return lambda split: _each(own(split), lambda labels: labels[: self._most[split]])
        return own

    def model(self) -> Any:
        module = self._task.model()
        if torch.cuda.is_available() and isinstance(module, nn.Module):
            [*module.modules()][-1].register_forward_hook(self._note_memory)
        return module

    def _note_memory(self, *_: Any) -> None:
        if not torch.is_grad_enabled():
            device = torch.cuda.current_device()
            Path(f"{self._memory}.{device}").write_text(str(torch.cuda.max_memory_allocated(device)))

    def data(self, split: str) -> Any:
        return _each(self._task.data(split), lambda whole: self._cut(whole, self._most[split]))

    @staticmethod
    def _cut(whole: Any, most: int) -> Any:
        if whole is None or isinstance(whole, IterableDataset) or not hasattr(whole, "__len__"):
            return whole  # the engine reports errors
        rows: Any = whole
        if len(rows) <= most:
            return rows
        if type(rows) is TensorDataset:
            return TensorDataset(*(t[:most] for t in rows.tensors))
        return rows[:most] if isinstance(rows, list) else First(rows, range(most))


class First(Subset[Any]):
    """The first examples of a data set, with its other attributes, which custom training loops may use."""

    def __getattr__(self, name: str) -> Any:
        if name == "dataset":  # not set while copying or unpickling
            raise AttributeError(name)
        return getattr(self.dataset, name)


def _each(given: Any, change: Callable[[Any], Any]) -> Any:
    """Apply a function to one data set, or to each in a dict."""
    return {name: change(one) for name, one in given.items()} if isinstance(given, Mapping) else change(given)
