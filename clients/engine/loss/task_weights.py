"""Weights for the losses of several tasks with a common trunk, fixed or learned."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor, nn

from murmur.protocol.errors import OperatorError


class TaskWeights(nn.Module):
    """Learned weights for the losses of several tasks, one number per task: the logarithm of its uncertainty.

    Put it into the model and return `weights()` with the outputs. The loss is then
    `TaskWeights.total(output["weights"], losses, counts)`.
    Source: Kendall, Gal and Cipolla 2018, "Multi-Task Learning Using Uncertainty to Weigh Losses", section 3,
    arXiv:1705.07115.
    """

    def __init__(self, tasks: Sequence[str], *, regression: Sequence[str] = ()) -> None:
        super().__init__()
        if unknown := set(regression) - set(tasks):
            raise OperatorError(f"TaskWeights: {sorted(unknown)[0]!r} is listed as a regression, but is not a task")
        self.tasks = tuple(tasks)
        self._factors = {t: 0.5 if t in regression else 1.0 for t in tasks}
        self.log_variance = nn.Parameter(torch.zeros(len(self.tasks)))

    def forward(self) -> dict[str, tuple[float, Tensor]]:
        """By task: the factor of its loss, and s."""
        return {task: (self._factors[task], s) for task, s in zip(self.tasks, self.log_variance, strict=True)}

    @staticmethod
    def total(
        weights: Mapping[str, tuple[float, Tensor]], losses: Mapping[str, Tensor], counts: Mapping[str, int]
    ) -> Tensor:
        """The total loss of a batch, a scalar. losses: each task's sum over `counts` examples.

        Tasks that are not in `losses` have no example in this batch and add nothing.
        """
        parts = [
            factor * (-s).exp() * losses[task] + 0.5 * s * counts[task]
            for task, (factor, s) in weights.items()
            if task in losses
        ]
        if len(parts) != len(losses):
            raise OperatorError(f"TaskWeights: losses of {sorted(losses)}, and weights of {sorted(weights)}")
        return torch.stack(parts).sum()
