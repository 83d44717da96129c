"""A convolution with max-pooling and ReLU that computes gradients only where they are not zero.

B = examples of a step, I = input channels, O = output channels
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from .numba_available import usable

LEAST = 32  # minimum width of a kernel's row times input channels; below, torch is faster


def pooled(convolution: nn.Module, pool: nn.Module) -> Callable[..., Tensor] | None:
    """relu(pool(convolution(rows))) as a function of rows, weight and bias; None if unsupported or without numba."""
    if type(convolution) is not nn.Conv2d or type(pool) is not nn.MaxPool2d or convolution.bias is None:
        return None
    (high, wide) = convolution.kernel_size
    padding = convolution.padding
    usual = convolution.stride == convolution.dilation == (1, 1) and convolution.groups == 1
    if not usual or high != wide or isinstance(padding, str) or padding[0] != padding[1]:
        return None
    if pool.stride != pool.kernel_size or pool.padding or pool.dilation != 1 or pool.return_indices or pool.ceil_mode:
        return None
    if wide * convolution.in_channels < LEAST or not usable("kernels.pooled"):
        return None
    return partial(_pooled, padding[0], pool.kernel_size)


def _pooled(padding: int, size: Any, rows: Tensor, weight: Tensor, bias: Tensor) -> Tensor:
    return _Apply.apply(rows, weight, bias, padding, size)  # pyright: ignore[reportReturnType]: untyped in torch


class _Apply(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, rows: Tensor, weight: Tensor, bias: Tensor, padding: int, size: Any) -> Tensor:
        convolved = functional.conv2d(rows, weight, bias, padding=padding)
        out, place = functional.max_pool2d(convolved, size, return_indices=True)
        ctx.save_for_backward(rows, weight, functional.relu_(out), place)
        ctx.padding = padding
        return out

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> tuple[Tensor | None, ...]:
        from .kernels.pooled import gradients

        rows_BHWI, weight_OkkI, out, place = (_last(t) for t in ctx.saved_tensors)
        by_weight = np.zeros_like(weight_OkkI)
        by_bias = np.zeros(len(weight_OkkI), weight_OkkI.dtype)
        by_row = np.empty_like(rows_BHWI if ctx.needs_input_grad[0] else rows_BHWI[:0])
        gradients(_last(grads[0]), out, place, rows_BHWI, weight_OkkI, ctx.padding, by_weight, by_bias, by_row)
        row, weight = (torch.from_numpy(part).permute(0, 3, 1, 2) for part in (by_row, by_weight))
        return row if ctx.needs_input_grad[0] else None, weight, torch.from_numpy(by_bias), None, None


def _last(t: Tensor) -> np.ndarray[Any, Any]:
    """An array with the channels last, in memory and in the shape."""
    return t.detach().permute(0, 2, 3, 1).contiguous().numpy()
