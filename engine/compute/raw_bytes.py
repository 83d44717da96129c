"""The bytes of a tensor's values."""

import numpy as np
import torch
from torch import Tensor


def raw_bytes(tensor: Tensor) -> Tensor:
    """Return the values in row-major order as one dimension of uint8, on their device. It may share their memory."""
    flat = tensor.contiguous().view(-1)
    # A single value counts as contiguous with any stride, but can't be viewed as another dtype then.
    return flat.as_strided(flat.shape, (1,)).view(torch.uint8)


def have_same_bytes(first: Tensor, second: Tensor) -> bool:
    """Return whether two tensors on any devices have the same bytes."""
    first_bytes = raw_bytes(first)
    second_bytes = raw_bytes(second).to(first.device)
    if first.is_cpu:  # numpy is three times as fast there
        return np.array_equal(first_bytes.numpy(), second_bytes.numpy())
    return first_bytes.equal(second_bytes)
