"""Keeps a few rows from having a step to themselves, in which each would count many times more than others do.

With 321 rows and batches of 32, an epoch's last step is one patient with the weight of 32, whom the sum then shows.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sized
from contextlib import ExitStack, contextmanager
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import BatchSampler

from ...compute.trees import tensors_of
from .own_steps import before_each_step
from .patches import Patch
from .progress import Progress


class ShortSteps:
    """Watches the steps of a script's masked rounds.

    Attributes:
        batch_size: The examples behind a backward pass, in all processes together; 0 while that is unknown.
    """

    def __init__(self, progress: Progress, examples: int, batch_size: int, processes: int) -> None:
        """`batch_size` is that of one process, or 0 if the script has no DataLoader."""
        self.batch_size = batch_size * processes
        self._progress = progress
        self._examples = examples
        self._processes = processes
        self._min_rows = 0
        self._usual_batches = WeakKeyDictionary[Optimizer, int]()

    @contextmanager
    def evened_out(self, min_rows: int, model: nn.Module | None) -> Generator[None]:
        """Even out the block's steps of fewer than `min_rows`. The `model`'s inputs may show the batch size."""
        self._min_rows = min_rows
        with ExitStack() as hooks:
            if min_rows:
                hooks.enter_context(Patch.BATCHES.replaced_by(self._batches))
            if min_rows and self.batch_size < min_rows:
                hooks.enter_context(before_each_step(self._scale_gradients))
            if min_rows and not self.batch_size and model is not None:
                hooks.enter_context(model.register_forward_pre_hook(self._note_inputs, with_kwargs=True))
            yield

    def _batches(self, iterate: Callable[[BatchSampler], Iterator[list[Any]]], sampler: BatchSampler) -> Iterator[Any]:
        """Fill a short last batch of the training data with rows of the first. The loader keeps its length."""
        first: list[Any] = []
        for batch in iterate(sampler):
            first = first or batch
            processes = self._processes_sharing(sampler)
            is_short = len(batch) < len(first) and 0 < len(batch) * processes < self._min_rows
            yield [*batch, *first[len(batch) :]] if is_short and torch.is_grad_enabled() else batch

    def _processes_sharing(self, sampler: BatchSampler) -> int:
        """Return over how many processes a sampler's batches are the training data; 0 if they are other data."""
        rows = len(sampler.sampler) if isinstance(sampler.sampler, Sized) else 0
        if rows == self._examples:
            return 1
        return self._processes if abs(rows * self._processes - self._examples) < self._processes else 0

    def _scale_gradients(self, optimizer: Optimizer) -> None:
        """Give a step that has accumulated only a few small batches their share of a usual step."""
        batches = self._progress.unused_gradients
        usual = self._usual_batches[optimizer] = max(batches, self._usual_batches.get(optimizer, 0))
        if batches < usual and 0 < batches * self.batch_size < self._min_rows:
            weights = (weight for group in optimizer.param_groups for weight in group["params"])
            for gradient in (weight.grad for weight in weights if weight.grad is not None):
                gradient.mul_(batches / usual)

    def _note_inputs(self, model: nn.Module, arguments: Any, options: Any) -> None:
        inputs: Tensor | None = next(iter(tensors_of((arguments, options))), None)
        if inputs is not None and inputs.ndim > 1 and torch.is_grad_enabled():
            self.batch_size = max(self.batch_size, len(inputs) * self._processes)
