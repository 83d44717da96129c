"""Keeps Adam from magnifying the offsets of a correction.

Each site divides its steps by the size of its own gradients. Where these are small and the offset is large, the site
runs after the offset at the full rate, and the sites' offsets no longer cancel in the mean of their weights. Pooled
gradients would be large there, because they vary between the sites. Sharing the moments would need a third sum.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from .rule import Group

# Times the square of the offset. An offset alone then moves a weight at about a fifth of the rate.
LEAST_MOMENT = 20


def raise_second_moment(state: Mapping[str, Any], group: Group, offset: Tensor) -> None:
    """Raise a parameter's second moment in the state of Adam or its kin. Any other state stays as it is."""
    moment = state.get("exp_avg_sq")
    if moment is None or "step" not in state or moment.shape != offset.shape:
        return
    _, decay = group["betas"][:2]
    bias = 1 - decay ** state["step"]  # Adam divides by it
    least = offset.square() * (LEAST_MOMENT * bias)
    torch.maximum(moment, least.to(moment), out=moment)
