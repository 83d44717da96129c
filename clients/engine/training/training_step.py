"""The training step: forward and backward passes over a batch, then the optimizer's step.

It only depends on a model, a loss and tensors. `rank_training` adds other ranks, checkpoints and time limits;
simulations call it for one client after the other.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor

from ..data.batches import move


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
        model: Callable[[Any], Any],
        loss: Callable[[Any, Any], Tensor],
        optimizer: Optimizer,
        device: torch.device,
    ) -> None:
        """loss: of output and target, a sum over a micro-batch."""
        self.model, self.loss, self.optimizer, self.device = model, loss, optimizer, device

    def __call__(self, batch: Sequence[Piece]) -> list[Tensor]:
        losses = self.backward(batch)
        self.optimizer.step()
        return losses

    def backward(self, batch: Sequence[Piece]) -> list[Tensor]:
        """Run forward and backward passes, leaving the gradients to the optimizer."""
        return [self.both_passes(piece) for piece in batch]

    def both_passes(self, piece: Piece) -> Tensor:
        inputs, target = piece.inputs, piece.target
        if self.device.type != "cpu":
            inputs, target = move(inputs, self.device), move(target, self.device)
        loss, minimized = self.forward(inputs, target)
        self.optimizer.backward(minimized, piece.scale)
        return loss.detach()

    def forward(self, inputs: Any, target: Any) -> tuple[Tensor, Tensor]:
        """The loss, and the value to differentiate."""
        loss = self.loss(self.model(inputs), target)
        return loss, loss
