"""`train.standardize`: a linear head takes its steps as if the site's features had the mean 0 and the norm 1.

The features of pretrained models differ in their norms by a factor of 40, and some hardly vary around their mean. Only
on standardized features does one learning rate suit them all. Between steps, the head is a function of the features as
they are, so sites need no common statistics, and its versions load and average like any others.

N = examples, C = outputs, D = features
"""

from typing import cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from murmur.protocol.errors import OperatorError

from ..compute.randomness import seeded
from ..data.batches import load
from ..data.collating import collate_for
from ..data.sources import Sets, Stream, example_count
from ..session import Session

MOST_EXAMPLES = 4096  # from which the mean and the norm are estimated
LEAST_SPREAD = 1e-3  # of the features' norm; centering features that vary less would leave only rounding errors


def standardize_steps(optimizer: Optimizer, session: Session) -> None:
    """Make the optimizer of the session's head work on standardized features.

    Raises:
        OperatorError: The task trains more than a head.
    """
    head = session.module
    dataset = session.data("train")
    if not isinstance(head, nn.Linear) or dataset is None or isinstance(dataset, Stream | Sets):
        problem = 'train.standardize is for built-in tasks with tune = "head"'
        raise OperatorError(f"{problem}: remove it, and choose train.lr for this model").without_data()

    size = example_count(dataset)
    rows_N = torch.linspace(0, size - 1, min(size, MOST_EXAMPLES), dtype=torch.float64).long()
    with seeded(seed=0, device=session.ranks.device):  # all ranks must draw the same augmentations
        ((features_ND, _),) = load(dataset, [rows_N], collate=collate_for(session.task, "train"))

    coordinates = _Coordinates(head, features_ND)
    optimizer.register_step_pre_hook(lambda *_: coordinates.enter())
    optimizer.register_step_post_hook(lambda *_: coordinates.leave())


class _Coordinates:
    """Converts a head for the features x into the same function of (x - mean) / scale, and back."""

    def __init__(self, head: nn.Linear, features_ND: Tensor) -> None:
        self._weight_CD = head.weight
        self._bias_C = cast("Tensor | None", head.bias)

        variance_D, mean_D = torch.var_mean(features_ND, dim=0, correction=0)
        spread = float(variance_D.sum().sqrt())
        norm = float((variance_D + mean_D.square()).sum().sqrt())
        if self._bias_C is not None and spread > LEAST_SPREAD * norm:
            self._mean_D = mean_D.to(head.weight)
            self._scale = spread
        else:  # the features are only scaled
            self._mean_D = head.weight.new_zeros(head.in_features)
            self._scale = norm or 1.0

    @torch.no_grad()
    def enter(self) -> None:
        """Convert the head and its gradients."""
        weight_gradient_CD = self._weight_CD.grad
        assert weight_gradient_CD is not None
        if self._bias_C is not None and self._bias_C.grad is not None:
            weight_gradient_CD -= self._bias_C.grad.outer(self._mean_D)
            self._bias_C += self._weight_CD @ self._mean_D
        weight_gradient_CD /= self._scale
        self._weight_CD *= self._scale

    @torch.no_grad()
    def leave(self) -> None:
        self._weight_CD /= self._scale
        if self._bias_C is not None:
            self._bias_C -= self._weight_CD @ self._mean_D
