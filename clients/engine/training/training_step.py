"""The training step: forward and backward passes over a batch, then the optimizer's step.

It only depends on a model, a loss and tensors. `rank_training` adds other ranks, checkpoints and time limits;
simulations call it for one client after the other.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any, NamedTuple, Protocol
from weakref import WeakSet

import torch
from torch import Tensor, nn

from murmur.protocol.errors import OperatorError

from ..data.batches import move

_CUT_OFF = "None of the inputs have requires_grad=True"  # how torch warns of a reentrant checkpoint without gradients
_CHECKED = WeakSet[nn.Module]()  # each check makes Python repeat the warnings that it has already shown


class Piece(NamedTuple):
    """A micro-batch for one forward and backward pass.

    scale: factor for its loss, a sum, before the backward pass: 1 / the denominator of the whole batch's loss.
    examples, counted: if a batch is filled up, the size of the micro-batch, and how many of its first examples count.
    """

    inputs: Any
    target: Any
    scale: float
    examples: int = 0
    counted: int = 0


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
        loss: Callable[[Any, Any], Tensor],
        optimizer: Optimizer,
        device: torch.device,
    ) -> None:
        """loss: of output and target, a sum over a micro-batch."""
        self.model = model
        self.loss = loss
        self.optimizer = optimizer
        self.device = device

    def __call__(self, batch: Sequence[Piece]) -> list[Tensor]:
        with nullcontext() if self.model in _CHECKED else _refusing_lost_gradients(self.model):
            losses = self.backward(batch)
        self.optimizer.step()
        return losses

    def backward(self, batch: Sequence[Piece]) -> list[Tensor]:
        """Run forward and backward passes, leaving the gradients to the optimizer."""
        return [self.both_passes(piece) for piece in batch]

    def both_passes(self, piece: Piece) -> Tensor:
        inputs = piece.inputs
        target = piece.target
        if self.device.type != "cpu":
            inputs = move(inputs, self.device)
            target = move(target, self.device)
        loss, minimized = self.forward(inputs, target)
        self.optimizer.backward(minimized, piece.scale)
        return loss.detach()

    def forward(self, inputs: Any, target: Any) -> tuple[Tensor, Tensor]:
        """The loss, and the value to differentiate."""
        loss = self.loss(self.model(inputs), target)
        return loss, loss


@contextmanager
def _refusing_lost_gradients(model: nn.Module) -> Generator[None]:
    """Raise OperatorError if a reentrant checkpoint hides parameters from the block, such as a frozen base's adapters.

    A parameter without a gradient is no proof of that, because a batch may not use it.
    """
    with warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings("always", _CUT_OFF)
        yield
    others = [one for one in caught if not str(one.message).startswith(_CUT_OFF)]
    for one in others:
        warnings.showwarning(one.message, one.category, one.filename, one.lineno)
    for name, parameter in model.named_parameters() if len(others) < len(caught) else ():
        if parameter.requires_grad and parameter.grad is None:
            raise OperatorError(
                f"{name!r} gets no gradient, because reentrant gradient checkpointing skips layers after frozen ones: "
                "set use_reentrant=False"
            ).without_data()
    _CHECKED.add(model)
