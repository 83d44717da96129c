"""A convolution with max-pooling and ReLU that computes gradients only where they are not zero.

B = examples of a step, I = input channels, O = output channels, H, W = size of the input, h, w = size after pooling,
k = size of the kernel
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from .numba_available import can_use_kernels

LEAST = 32  # minimum width of a kernel's row times input channels; below, torch is faster


def pooled(convolution: nn.Module, pool: nn.Module) -> Callable[..., Tensor] | None:
    """Return relu(pool(convolution(rows))) as a function of rows, weight and bias, with a compiled backward pass.

    It supports a Conv2d with a bias, a square kernel, equal padding on all sides and no stride, dilation or groups,
    followed by a MaxPool2d whose windows tile the image.

    Returns:
        None for other layers, for kernels so small that torch is faster, and without numba.
    """
    if type(convolution) is not nn.Conv2d or type(pool) is not nn.MaxPool2d or convolution.bias is None:
        return None

    kernel_height, kernel_width = convolution.kernel_size
    padding = convolution.padding
    is_ordinary = convolution.stride == convolution.dilation == (1, 1) and convolution.groups == 1
    if not is_ordinary or kernel_height != kernel_width or isinstance(padding, str) or padding[0] != padding[1]:
        return None
    if pool.stride != pool.kernel_size or pool.padding or pool.dilation != 1 or pool.return_indices or pool.ceil_mode:
        return None
    if kernel_width * convolution.in_channels < LEAST or not can_use_kernels("kernels.pooled"):
        return None
    return partial(_apply_pooled, padding[0], pool.kernel_size)


def _apply_pooled(padding: int, pool_size: Any, rows: Tensor, weight: Tensor, bias: Tensor) -> Tensor:
    return _Apply.apply(rows, weight, bias, padding, pool_size)  # pyright: ignore[reportReturnType]: untyped in torch


class _Apply(torch.autograd.Function):
    """Convolution, max-pooling and ReLU as one autograd function. Torch computes the forward pass."""

    @staticmethod
    def forward(ctx: Any, rows: Tensor, weight: Tensor, bias: Tensor, padding: int, pool_size: Any) -> Tensor:
        convolved = functional.conv2d(rows, weight, bias, padding=padding)
        out, argmax = functional.max_pool2d(convolved, pool_size, return_indices=True)
        ctx.save_for_backward(rows, weight, functional.relu_(out), argmax)
        ctx.padding = padding
        return out

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> tuple[Tensor | None, ...]:
        """Return the gradients of the rows (if needed), the weight and the bias, computed by the numba kernel."""
        from .kernels.pooled import gradients

        rows_BHWI, weight_OkkI, out_BhwO, argmax_BhwO = (_to_channels_last_array(saved) for saved in ctx.saved_tensors)
        needs_rows_grad = ctx.needs_input_grad[0]

        # The kernel writes its results to these arrays. An empty one tells it to skip the gradient of the rows.
        weight_grad_OkkI = np.zeros_like(weight_OkkI)
        bias_grad_O = np.zeros(len(weight_OkkI), weight_OkkI.dtype)
        rows_grad_BHWI = np.empty_like(rows_BHWI if needs_rows_grad else rows_BHWI[:0])
        gradients(
            _to_channels_last_array(grads[0]),
            out_BhwO,
            argmax_BhwO,
            rows_BHWI,
            weight_OkkI,
            ctx.padding,
            weight_grad_OkkI,
            bias_grad_O,
            rows_grad_BHWI,
        )

        rows_grad_BIHW = torch.from_numpy(rows_grad_BHWI).permute(0, 3, 1, 2) if needs_rows_grad else None
        weight_grad_OIkk = torch.from_numpy(weight_grad_OkkI).permute(0, 3, 1, 2)
        return rows_grad_BIHW, weight_grad_OIkk, torch.from_numpy(bias_grad_O), None, None


def _to_channels_last_array(tensor: Tensor) -> np.ndarray[Any, Any]:
    """Return a 4-D tensor as an array with the channels last, in memory and in the shape."""
    return tensor.detach().permute(0, 2, 3, 1).contiguous().numpy()
