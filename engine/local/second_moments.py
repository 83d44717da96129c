"""Keeps Adam from following an offset that swings from round to round.

Each site divides its steps by the size of its own gradients. Where these are small, it runs after its offset at the
full rate, and the sites' offsets no longer cancel in the mean of their weights. With shifted inputs, the next offset
then points the other way. An offset that keeps its sign is left alone: it teaches a site the classes that it lacks.
"""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from .rule import Group

SWING_FACTOR = 300  # an offset that has only changed its sign moves a weight at about 6 % of the rate


def least_moment(offset: Tensor, last_offset: Tensor) -> Tensor:
    """Return the lower limit for a parameter's second moments. It is 0 wherever the offset has kept its sign.

    It may overwrite `last_offset`.
    """
    return last_offset.to(offset).mul_(offset).clamp_(max=0).mul_(-SWING_FACTOR)


def raise_second_moment(state: Mapping[str, Any], group: Group, least: Tensor) -> None:
    """Raise a parameter's second moment in the state of Adam or its kin. Any other state stays as it is."""
    moment = state.get("exp_avg_sq")
    if moment is None or "step" not in state or moment.shape != least.shape:
        return
    _, decay = group["betas"][:2]
    bias = 1 - decay ** state["step"]  # Adam divides by it
    torch.maximum(moment, (least * bias).to(moment), out=moment)
