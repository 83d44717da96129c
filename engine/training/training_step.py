"""The training step: forward and backward passes over a batch, then the optimizer's step.

It only depends on a model, a loss and tensors. `rank_training` adds other ranks, checkpoints and time limits;
simulations call it for one client after the other.
"""

import warnings
from collections.abc import Generator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any, Protocol
from weakref import WeakSet

import torch
from torch import Tensor, nn

from murmur.protocol.errors import OperatorError

from ..compute.devices import move
from ..compute.micro_batch import Loss, MicroBatch

# How torch warns of a reentrant checkpoint without gradients.
_NO_GRADIENT_WARNING = "None of the inputs have requires_grad=True"
# Each model is checked only once, because a check makes Python repeat the warnings that it has already shown.
_CHECKED_MODELS = WeakSet[nn.Module]()


class Optimizer(Protocol):
    """Applies gradients of losses; `Stepper` implements it."""

    def backward(self, loss: Tensor, scale: float) -> None:
        """Add the gradients of loss * scale to the step's."""
        ...

    def step(self) -> None:
        """Update the weights, and reset the gradients."""
        ...


class TrainingStep:
    """Takes one optimizer step per batch; returns the loss of each micro-batch that counts."""

    def __init__(
        self,
        model: nn.Module,
        loss: Loss,
        optimizer: Optimizer,
        device: torch.device,
    ) -> None:
        self.model = model
        self.loss = loss
        self.optimizer = optimizer
        self.device = device

    def __call__(self, batch: Sequence[MicroBatch]) -> list[Tensor]:
        """Take one optimizer step, and return the micro-batches' losses. A model's first step is also checked."""
        with nullcontext() if self.model in _CHECKED_MODELS else _refusing_lost_gradients(self.model):
            losses = self.backward(batch)
        self.optimizer.step()
        return losses

    def backward(self, batch: Sequence[MicroBatch]) -> list[Tensor]:
        """Run forward and backward passes, leaving the gradients to the optimizer."""
        return [self.both_passes(micro_batch) for micro_batch in batch]

    def both_passes(self, micro_batch: MicroBatch) -> Tensor:
        """Run a micro-batch forward and backward, and return its detached loss."""
        inputs = micro_batch.inputs
        target = micro_batch.target
        if self.device.type != "cpu":
            inputs = move(inputs, self.device)
            target = move(target, self.device)
        loss, minimized = self.forward(inputs, target, micro_batch.denominator)
        self.optimizer.backward(minimized, micro_batch.scale)
        return loss.detach()

    def forward(self, inputs: Any, target: Any, denominator: float | None) -> tuple[Tensor, Tensor]:
        """Return the loss to report and the value to differentiate, to which subclasses may add terms."""
        loss = self.loss(self.model(inputs), target, denominator)
        return loss, loss


@contextmanager
def _refusing_lost_gradients(model: nn.Module) -> Generator[None]:
    """Raise OperatorError if reentrant gradient checkpointing leaves a parameter without a gradient in this block.

    That happens to the adapters of a frozen base, for example. A missing gradient alone is no proof, because a batch
    may not use a parameter, so torch must have warned, too. All other warnings are shown when the block ends.
    """
    with warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings("always", _NO_GRADIENT_WARNING)
        yield

    other_warnings = [warning for warning in caught if not str(warning.message).startswith(_NO_GRADIENT_WARNING)]
    for warning in other_warnings:
        warnings.showwarning(warning.message, warning.category, warning.filename, warning.lineno)

    torch_warned = len(other_warnings) < len(caught)
    if torch_warned:
        for name, parameter in model.named_parameters():
            if parameter.requires_grad and parameter.grad is None:
                raise OperatorError(
                    f"{name!r} gets no gradient, because reentrant gradient checkpointing skips layers after frozen "
                    "ones: set use_reentrant=False"
                ).without_data()
    _CHECKED_MODELS.add(model)
