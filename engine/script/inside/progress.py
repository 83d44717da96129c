"""Follows a script's losses and steps, so that it need not report them. It never waits for the GPU."""

import math
import os
import threading
from collections.abc import Callable
from contextlib import ExitStack
from numbers import Real
from time import monotonic
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from murmur.protocol.messages import Device

from ...compute.devices import device_kind
from ...task.task import reporting_progress
from .channel import Channel
from .patches import Patch

REPORT_EVERY_S = 0.5
HELD_LOSSES = 256  # are added at once on their device


class Progress:
    """Counts a round's optimizer steps, and as its training loss, the values on which the script calls `backward`.

    Attributes:
        backward_passes: Those since the script has started.
        training: It grows with each backward pass and each step, and so shows whether the script has trained.
        unused_gradients: The backward passes since the last step.
        has_had_rate: Whether a step of this round has had a learning rate above 0.
        on_step: Gets the optimizer after each step.
        sums_losses: Whether a step's loss is the sum of its batches', because a trainer has divided them.
    """

    def __init__(self, channel: Channel, stack: ExitStack, max_examples: int) -> None:
        """With `max_examples`, each pass over a loader ends after these."""
        self._channel = channel
        self._max_examples = max_examples
        self.begin_here()
        self._unscaled_loss: Tensor | None = None
        self._device: Device = ""
        self.backward_passes = 0
        self.training = 0
        self.unused_gradients = 0
        self.on_step: Callable[[Optimizer], None] = lambda _: None
        self.sums_losses = False
        self.begin_round(expected_steps=0)

        if max_examples:
            stack.enter_context(Patch.NEXT_BATCH.replaced_by(self._next_batch_of_trial))
        stack.enter_context(Patch.LOSS_SCALE.replaced_by(self._scale))
        stack.enter_context(Patch.BACKWARD.replaced_by(self._backward))
        stack.enter_context(register_optimizer_step_pre_hook(self._before_step))
        stack.enter_context(register_optimizer_step_post_hook(self._after_step))
        stack.enter_context(reporting_progress(self._report))

    def begin_here(self) -> None:
        """Take this thread of this process for the script's."""
        self._script_thread = (os.getpid(), threading.get_ident())

    @property
    def is_in_script_thread(self) -> bool:
        """Only that thread may use the link, and not a loader's worker."""
        return (os.getpid(), threading.get_ident()) == self._script_thread

    @property
    def all_steps(self) -> int:
        """Those since the script has started."""
        return self.training - self.backward_passes

    def begin_round(self, expected_steps: int) -> None:
        self.steps = 0
        self.has_had_rate = False
        self._earlier_passes = self.backward_passes
        self._expected_steps = expected_steps
        self._next_report = 0.0
        self._loss_sum: Any = 0.0  # a tensor once there are losses on a GPU
        self._loss_count: Any = 0
        self._held_losses: list[Tensor] = []
        self._first_loss: Tensor | None = None

    def mean_loss(self) -> tuple[float, int]:
        """Return the mean and the number of the finite losses. fp16 skips a step that overflows."""
        self._add_held_losses()
        count = int(self._loss_count)
        return self._of_step(float(self._loss_sum) / max(1, count)), count

    def first_loss(self) -> float:
        """Return the loss of the round's first batch, or 0."""
        return 0.0 if self._first_loss is None else self._of_step(float(self._first_loss))

    def _of_step(self, loss: float) -> float:
        if self.sums_losses and self.steps:
            return loss * (self.backward_passes - self._earlier_passes) / self.steps
        return loss

    def _next_batch_of_trial(self, load: Callable[[object], object], batches: object) -> object:
        if _examples_so_far(batches) >= self._max_examples:
            raise StopIteration
        return load(batches)

    def _scale(self, scale: Callable[[object, object], object], scaler: object, outputs: object) -> object:
        self._unscaled_loss = outputs if isinstance(outputs, Tensor) else None
        return scale(scaler, outputs)

    def _backward(self, backward: Callable[..., None], tensors: object, *arguments: object, **options: object) -> None:
        loss = tensors if self._unscaled_loss is None else self._unscaled_loss
        self._unscaled_loss = None
        backward(tensors, *arguments, **options)

        if not isinstance(loss, Tensor) or loss.numel() != 1:  # activation checkpointing passes other tensors
            return
        self._device = device_kind(loss.device)
        self.backward_passes += 1
        self.unused_gradients += 1
        self.training += 1
        self._report()
        if self._first_loss is None:
            self._first_loss = loss.detach().clone()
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

    def _before_step(self, optimizer: Optimizer, *_: object) -> None:
        if not self.has_had_rate:  # a rate that is a tensor might be on the GPU, and None is an optimizer's own
            rates = (group.get("lr") for group in optimizer.param_groups)
            self.has_had_rate = any(not isinstance(rate, Real) or rate != 0 for rate in rates)

    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        self.steps += 1
        self.unused_gradients = 0
        self.training += 1
        self.on_step(optimizer)
        if self.steps == 1:  # a script that hangs soon after has still shown its device
            self._next_report = 0.0
        self._report()

    def _report(self) -> None:
        if monotonic() >= self._next_report and self.is_in_script_thread:
            self._next_report = monotonic() + REPORT_EVERY_S
            self._channel.send("progress", ((self.steps, self._expected_steps), self._device))


def _examples_so_far(batches: Any) -> int:
    return batches._num_yielded * (getattr(batches._index_sampler, "batch_size", None) or 1)
