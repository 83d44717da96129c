"""Weights for the losses of several tasks with a common trunk, fixed or learned."""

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
        """Start with a log variance of 0 for each task.

        Args:
            tasks: The names of the tasks.
            regression: Those of them that are regressions, whose losses get the factor 0.5.

        Raises:
            OperatorError: A name in `regression` is not in `tasks`.
        """
        super().__init__()
        if unknown := set(regression) - set(tasks):
            raise OperatorError(f"TaskWeights: {sorted(unknown)[0]!r} is listed as a regression, but is not a task")
        self.tasks = tuple(tasks)
        self._factors = {task: 0.5 if task in regression else 1.0 for task in tasks}
        self.log_variance = nn.Parameter(torch.zeros(len(self.tasks)))

    def forward(self) -> dict[str, tuple[float, Tensor]]:
        """Return, by task, the constant factor of its loss and its learned log variance."""
        return {
            task: (self._factors[task], log_variance)
            for task, log_variance in zip(self.tasks, self.log_variance, strict=True)
        }

    @staticmethod
    def total(
        weights: Mapping[str, tuple[float, Tensor]], losses: Mapping[str, Tensor], counts: Mapping[str, int]
    ) -> Tensor:
        """Return the total loss of a batch, a scalar.

        Args:
            weights: The result of calling the module.
            losses: Each task's loss, summed over its examples. Tasks that are missing have no example in this batch
                and add nothing.
            counts: The number of examples of each task.

        Raises:
            OperatorError: `losses` has a task that `weights` lacks.
        """
        terms = [
            factor * (-log_variance).exp() * losses[task] + 0.5 * log_variance * counts[task]
            for task, (factor, log_variance) in weights.items()
            if task in losses
        ]
        if len(terms) != len(losses):
            raise OperatorError(f"TaskWeights: losses of {sorted(losses)}, and weights of {sorted(weights)}")
        return torch.stack(terms).sum()
