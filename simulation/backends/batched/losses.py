"""Detects cross-entropy, the most common loss, and computes it faster than torch for few classes.

R = rows, C = classes
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

FEW = 64  # classes; with few of them, computing by columns uses a processor's vector registers better
Loss = Callable[[Any, Any], Any]


class _Unknown:
    """A placeholder that supports no operation. cross_entropy of two of them, summed, returns a third one."""

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        given = {name: value for name, value in (kwargs or {}).items() if value != _USUAL.get(name)}
        if func is functional.cross_entropy and args == (_OUTPUT, _TARGET) and given == {"reduction": "sum"}:
            return _SUM
        return NotImplemented


_OUTPUT = _Unknown()
_TARGET = _Unknown()
_SUM = _Unknown()
_USUAL = {"weight": None, "size_average": None, "ignore_index": -100, "reduce": None, "label_smoothing": 0.0}


def is_cross_entropy(loss: Loss) -> bool:
    """Whether the loss is exactly cross_entropy summed over the rows, for any values."""
    try:
        return loss(_OUTPUT, _TARGET) is _SUM
    except Exception:  # the loss used the placeholders in another way
        return False


def suits(output_RC: Tensor, target_R: Tensor) -> bool:
    """Whether `cross_entropy` supports these tensors: on a CPU, with valid class numbers."""
    return (
        output_RC.device.type == "cpu"
        and output_RC.dtype in (torch.float32, torch.float64)
        and target_R.dtype == torch.int64
        and output_RC.ndim == 2
        and target_R.shape == output_RC.shape[:1]
        and output_RC.shape[1] <= FEW
        and all(0 <= int(end) < output_RC.shape[1] for end in target_R.aminmax())
    )


def cross_entropy(output_RC: Tensor, target_R: Tensor) -> tuple[Tensor, Tensor]:
    """The sum over the rows, and its gradient (R, C)."""
    log_CR = functional.log_softmax(output_RC.T.contiguous(), 0)
    target_1R = target_R[None]
    loss = -log_CR.gather(0, target_1R).sum()
    return loss, log_CR.exp_().scatter_(0, target_1R, -1.0, reduce="add").T.contiguous()
