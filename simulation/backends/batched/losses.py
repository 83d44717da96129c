"""Detects cross-entropy, the most common loss, and computes it faster than torch for few classes.

R = rows, C = classes
"""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

MAX_CLASSES = 64  # with few classes, computing by columns uses a processor's vector registers better
Loss = Callable[[Any, Any], Any]


class _Placeholder:
    """A stand-in for a tensor that supports one operation: the summed cross_entropy of _OUTPUT and _TARGET is _SUM."""

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        options = {name: value for name, value in (kwargs or {}).items() if value != _DEFAULT_OPTIONS.get(name)}
        if func is functional.cross_entropy and args == (_OUTPUT, _TARGET) and options == {"reduction": "sum"}:
            return _SUM
        return NotImplemented


_OUTPUT = _Placeholder()
_TARGET = _Placeholder()
_SUM = _Placeholder()
_DEFAULT_OPTIONS = {"weight": None, "size_average": None, "ignore_index": -100, "reduce": None, "label_smoothing": 0.0}


def is_cross_entropy(loss: Loss) -> bool:
    """Return whether the loss is exactly cross_entropy summed over the rows, by calling it with placeholders."""
    try:
        return loss(_OUTPUT, _TARGET) is _SUM
    except Exception:  # the loss used the placeholders in another way
        return False


def supports_fast_cross_entropy(output_RC: Tensor, target_R: Tensor) -> bool:
    """Return whether `cross_entropy` supports these tensors: on a CPU, with few classes and valid class numbers."""
    return (
        output_RC.device.type == "cpu"
        and output_RC.dtype in (torch.float32, torch.float64)
        and target_R.dtype == torch.int64
        and output_RC.ndim == 2
        and target_R.shape == output_RC.shape[:1]
        and output_RC.shape[1] <= MAX_CLASSES
        and all(0 <= int(extreme) < output_RC.shape[1] for extreme in target_R.aminmax())
    )


def cross_entropy(output_RC: Tensor, target_R: Tensor) -> tuple[Tensor, Tensor]:
    """Return the cross-entropy summed over the rows, and its gradient (R, C)."""
    log_probability_CR = functional.log_softmax(output_RC.T.contiguous(), 0)
    target_1R = target_R[None]
    loss = -log_probability_CR.gather(0, target_1R).sum()

    # The gradient is the probabilities, minus 1 at each row's target class.
    gradient_CR = log_probability_CR.exp_().scatter_(0, target_1R, -1.0, reduce="add")
    return loss, gradient_CR.T.contiguous()
