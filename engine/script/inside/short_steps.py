"""Counts the rows of a script's steps, and scales down a step that has accumulated only a few."""

from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ...compute.trees import tensors_of
from .own_steps import before_each_step
from .progress import Progress


class ShortSteps:
    """Watches the steps of a script's masked rounds.

    Attributes:
        batch_size: The examples behind a backward pass, in all processes together; 0 while that is unknown.
    """

    def __init__(self, progress: Progress, batch_size: int, processes: int) -> None:
        """`batch_size` is that of one process, or 0 if the script has no DataLoader."""
        self.batch_size = batch_size * processes
        self._progress = progress
        self._processes = processes
        self._min_rows = 0
        self._usual_batches = WeakKeyDictionary[Optimizer, int]()

    @contextmanager
    def evened_out(self, min_rows: int, model: nn.Module | None) -> Generator[None]:
        """Even out the block's steps of fewer than `min_rows`. The `model`'s inputs may show the batch size."""
        self._min_rows = min_rows
        with ExitStack() as hooks:
            if min_rows and self.batch_size < min_rows:
                hooks.enter_context(before_each_step(self._scale_gradients))
            if min_rows and not self.batch_size and model is not None:
                hooks.enter_context(model.register_forward_pre_hook(self._note_inputs, with_kwargs=True))
            yield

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
