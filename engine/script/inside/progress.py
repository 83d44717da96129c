"""Follows a script's batches, losses and steps, so that it need not report them. It never waits for the GPU."""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Callable
from contextlib import ExitStack
from multiprocessing.connection import Connection
from time import monotonic
from typing import Any

import torch
from torch import Tensor
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data.dataloader import _BaseDataLoaderIter  # pyright: ignore[reportPrivateUsage]: all loaders use it

from ...task.replacing import replacing
from ...task.task import reporting_progress
from ..link import send

REPORT_EVERY_S = 0.5
HELD_LOSSES = 256  # are added at once on their device


class Progress:
    """Counts a round's optimizer steps, and as its training loss, the values on which the script calls `backward`.

    Attributes:
        passes: The backward passes since the script has started.
        on_batch: Gets each batch of any loader, if it is set.
    """

    def __init__(self, link: Connection, stack: ExitStack, max_examples: int) -> None:
        """With `max_examples`, each pass over a loader ends after these."""
        self._link = link
        self._max_examples = max_examples
        self._script_thread = (os.getpid(), threading.get_ident())
        self._unscaled_loss: Tensor | None = None
        self.passes = 0
        self.on_batch: Callable[[Any], None] | None = None
        self.on_step: Callable[[], None] = lambda: None
        self.on_loader_end: Callable[[], None] = lambda: None
        self.begin_round(expected_steps=0)

        stack.enter_context(replacing(_BaseDataLoaderIter, "__next__", self._next_batch))
        stack.enter_context(replacing(torch.amp.GradScaler, "scale", self._scale))
        stack.enter_context(replacing(torch.autograd, "backward", self._backward))
        stack.enter_context(register_optimizer_step_post_hook(self._after_step))
        stack.enter_context(reporting_progress(self._report))

    @property
    def is_in_script_thread(self) -> bool:
        """Only that thread may use the link, and not a loader's worker."""
        return (os.getpid(), threading.get_ident()) == self._script_thread

    def begin_round(self, expected_steps: int) -> None:
        self.steps = 0
        self._expected_steps = expected_steps
        self._next_report = 0.0
        self._loss_sum: Any = 0.0  # a tensor once there are losses on a GPU
        self._loss_count: Any = 0
        self._held_losses: list[Tensor] = []

    def mean_loss(self) -> tuple[float, int]:
        """Return the mean and the number of the finite losses. fp16 skips a step that overflows."""
        self._add_held_losses()
        count = int(self._loss_count)
        return float(self._loss_sum) / max(1, count), count

    def _next_batch(self, load: Callable[[Any], Any], batches: Any) -> Any:
        self._report()
        try:
            if self._max_examples and _examples_so_far(batches) >= self._max_examples:
                raise StopIteration
            batch = load(batches)
        except StopIteration:
            self.on_loader_end()
            raise
        if self.on_batch is not None:
            self.on_batch(batch)
        return batch

    def _scale(self, scale: Callable[..., Any], scaler: object, outputs: Any) -> Any:
        self._unscaled_loss = outputs if isinstance(outputs, Tensor) else None
        return scale(scaler, outputs)

    def _backward(self, backward: Callable[..., None], tensors: Any, *arguments: Any, **options: Any) -> None:
        loss = tensors if self._unscaled_loss is None else self._unscaled_loss
        self._unscaled_loss = None
        backward(tensors, *arguments, **options)

        if not isinstance(loss, Tensor) or loss.numel() != 1:  # activation checkpointing passes other tensors
            return
        self.passes += 1
        self._report()
        if not loss.is_cpu:
            self._held_losses.append(loss.detach().reshape(()).clone())  # the script may change it in place
            if len(self._held_losses) == HELD_LOSSES:
                self._add_held_losses()
        elif math.isfinite(value := loss.item()):
            self._loss_sum += value
            self._loss_count += 1

    def _add_held_losses(self) -> None:
        if self._held_losses:
            losses = torch.stack(self._held_losses).float()
            self._held_losses.clear()
            self._loss_sum += losses.nan_to_num(0.0, 0.0, 0.0).sum()
            self._loss_count += losses.isfinite().sum()

    def _after_step(self, *_: object) -> None:
        self.steps += 1
        self.on_step()
        self._report()

    def _report(self) -> None:
        if monotonic() >= self._next_report and self.is_in_script_thread:
            self._next_report = monotonic() + REPORT_EVERY_S
            send(self._link, "progress", (self.steps, self._expected_steps))


def _examples_so_far(batches: Any) -> int:
    return batches._num_yielded * (getattr(batches._index_sampler, "batch_size", None) or 1)
