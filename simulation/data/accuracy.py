"""The default metric of clients that are created from arrays or files."""

from typing import Any

from torch import Tensor, nn
from torch.nn.functional import cross_entropy, nll_loss


def accuracy(output: Any, target: Tensor, criterion: object = cross_entropy) -> dict[str, tuple[Tensor, Tensor]]:
    """Return the metric "accuracy" as (correct predictions, labelled targets), or nothing if the classes are unclear.

    The classes are clear if exactly one candidate dimension of the output has several entries and leaves the target's
    shape when it is removed. A single score may be a logit, a probability or a count, so it has no accuracy. Targets
    that are not a class, or are the criterion's `ignore_index`, don't count.
    """
    if not isinstance(output, Tensor) or output.ndim < 2:
        return {}
    if target.ndim == output.ndim:  # it may have a dimension of size 1 instead of the classes
        target = target.squeeze((1, -1) if target.ndim > 2 else 1)

    # Torch's losses have the classes in dimension 1, as in images (N, C, …). Others may have them last: (N, …, C).
    is_torch_loss = criterion in (cross_entropy, nll_loss) or isinstance(criterion, nn.CrossEntropyLoss | nn.NLLLoss)
    candidates = {1} if is_torch_loss else {1, output.ndim - 1}
    shape = output.shape
    class_dims = [dim for dim in candidates if shape[dim] > 1 and shape[:dim] + shape[dim + 1 :] == target.shape]
    if len(class_dims) != 1:
        return {}
    (class_dim,) = class_dims

    target = target.long()
    labelled = (target >= 0) & (target < shape[class_dim]) & (target != getattr(criterion, "ignore_index", -1))
    correct = (output.argmax(class_dim) == target) & labelled
    return {"accuracy": (correct.sum(), labelled.sum())}
