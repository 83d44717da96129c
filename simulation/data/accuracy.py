"""The default metric of clients that are created from arrays or files."""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn
from torch.nn.functional import cross_entropy, nll_loss


def accuracy(output: Any, target: Tensor, criterion: object = cross_entropy) -> dict[str, tuple[Tensor, Tensor]]:
    """Correct predictions and labelled targets; nothing unless one dimension of the output clearly has the classes.

    A single score may be a logit, a probability or a count, so it has no accuracy.
    """
    if not isinstance(output, Tensor) or output.ndim < 2:
        return {}
    if target.ndim == output.ndim:
        target = target.squeeze((1, -1) if target.ndim > 2 else 1)
    of_torch = criterion in (cross_entropy, nll_loss) or isinstance(criterion, nn.CrossEntropyLoss | nn.NLLLoss)
    shape, possible = output.shape, {1} if of_torch else {1, output.ndim - 1}  # images (N, C, …), tokens (N, …, C)
    dims = [dim for dim in possible if shape[dim] > 1 and shape[:dim] + shape[dim + 1 :] == target.shape]
    if len(dims) != 1:
        return {}
    target = target.long()
    labelled = (target >= 0) & (target < shape[dims[0]]) & (target != getattr(criterion, "ignore_index", -1))
    return {"accuracy": (((output.argmax(dims[0]) == target) & labelled).sum(), labelled.sum())}
