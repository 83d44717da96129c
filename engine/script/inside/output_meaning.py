"""Finds what a model's outputs mean, from what the loss of one training step has done with them."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from ...compute.trees import tensors_of

# Each meaning has the name of its usual loss in `torch.nn.functional`.
CLASSES = "cross_entropy"
LOG_ODDS = "binary_cross_entropy_with_logits"
PROBABILITIES = "binary_cross_entropy"
VALUES = "mse_loss"
MEANING_BY_FUNCTION = {
    **dict.fromkeys((CLASSES, "nll_loss", "softmax", "log_softmax", "logsumexp"), CLASSES),
    **dict.fromkeys((LOG_ODDS, "sigmoid", "log_sigmoid"), LOG_ODDS),
    PROBABILITIES: PROBABILITIES,
    **dict.fromkeys((VALUES, "l1_loss", "smooth_l1_loss", "huber_loss"), VALUES),
}
ODD_PIXELS = 0.1  # the share that a Dice loss may move away from their class, for the sake of another


class Reading(NamedTuple):
    """A call of a function in `MEANING_BY_FUNCTION` that is part of a step's loss. Only a loss has a `target`."""

    meaning: str
    values: Tensor
    target: Tensor | None


def main_output(output: Any) -> Tensor | None:
    """Return the logits among a model's outputs, or else the first tensor."""
    if isinstance(output, Mapping) and "logits" in output:
        output = output["logits"]
    return next(iter(tensors_of(output)), None)


def meanings_of(output: Tensor, target: Tensor, readings: Sequence[Reading], gradient: Tensor | None) -> set[str]:
    """Return what the output can mean, if the step has compared it with this target and has changed neither.

    `cross_entropy(output, target)` shows that itself. After `output.sigmoid()` in a hand-written loss, the output's
    `gradient` must move each wrong prediction towards the target. `cross_entropy(output / 2, target)` gives none.
    """
    meanings = set[str]()
    candidates = {*_meanings_of_range(output)}
    for meaning, values, compared in readings:
        if meaning == VALUES and compared is not None and have_same_values(values, target):  # it is symmetric
            values, compared = compared, values
        if have_same_values(values, output):
            candidates.add(meaning)
            if compared is not None and have_same_values(compared, target):
                meanings.add(meaning)
    if meanings or gradient is None:
        return meanings

    if _is_of_squared_error(output, target, gradient):
        return {VALUES}
    return {meaning for meaning in candidates - {VALUES} if _corrects_errors(meaning, output, target, gradient)}


def have_same_values(first: Tensor, second: Tensor) -> bool:
    """Return whether two tensors differ only in their shape and by rounding."""
    if first.numel() != second.numel():
        return False
    tolerance = _rounding(first, second)
    wide = torch.complex128 if first.is_complex() or second.is_complex() else torch.float64
    values = (tensor.detach().to("cpu", wide).flatten() for tensor in (first, second))
    return torch.allclose(*values, rtol=tolerance, atol=1e-7, equal_nan=True)


def _rounding(*tensors: Tensor) -> float:
    return 4 * max((torch.finfo(tensor.dtype).eps for tensor in tensors if tensor.is_floating_point()), default=0.0)


def _meanings_of_range(output: Tensor) -> Iterator[str]:
    """Yield the meaning of a model that ends with a softmax, or of a segmentation that ends with a sigmoid."""
    if is_after_softmax(output):
        yield CLASSES
    elif output.ndim > 3 and output.min() >= 0 and output.max() <= 1:
        yield PROBABILITIES


def is_after_softmax(output: Tensor) -> bool:
    has_classes = output.ndim >= 2 and output.shape[1] > 1
    return has_classes and bool(output.min() >= 0 and (output.float().sum(1) - 1).abs().max() < 1e-4)


def _is_of_squared_error(output: Tensor, target: Tensor, gradient: Tensor) -> bool:
    if output.numel() != target.numel() or output.numel() < 2:
        return False
    errors = output.double().flatten() - target.double().flatten()
    difference = F.normalize(errors, dim=0) - F.normalize(gradient.double().flatten(), dim=0)
    return float(difference.norm()) < max(1e-4, _rounding(output))


def _corrects_errors(meaning: str, output: Tensor, target: Tensor, gradient: Tensor) -> bool:
    if meaning == CLASSES:
        if output.ndim < 2 or output.shape[1] < 2:
            return False
        classes = target.argmax(1) if target.shape == output.shape else target.long()
        if classes.numel() != output[:, 0].numel() or classes.min() < 0 or classes.max() >= output.shape[1]:
            return False
        classes = classes.reshape(output[:, :1].shape)
        is_wrong = output.argmax(1, keepdim=True) != classes
        moves_away = gradient.gather(1, classes) > 0
    else:
        if target.numel() != output.numel() or not ((target == 0) | (target == 1)).all():
            return False
        is_true = target.reshape(output.shape) == 1
        is_wrong = (output > (0 if meaning == LOG_ODDS else 0.5)) != is_true
        moves_away = torch.where(is_true, gradient > 0, gradient < 0)

    allowed = ODD_PIXELS * int(is_wrong.sum()) if output.ndim > 3 else 0
    return int((is_wrong & moves_away).sum()) <= allowed
