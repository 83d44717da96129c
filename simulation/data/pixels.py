"""Turns the inputs of a named data set into tensors. Images get the shape (N, C, H, W), and values from 0 to 1."""

import numpy as np
from torch import Tensor

from murmur.engine.data.partitioning import Array
from murmur.protocol.errors import OperatorError

from .arrays import Warn, to_tensor

WHITE = 255
WHITE_IN_16_BITS = 65_535
MAX_CHANNELS = 4  # gray, RGB or RGBA


def to_inputs(values: Array, warn: Warn) -> Tensor:
    """Return a column of numbers as a tensor. Whole numbers with two or more axes for each example are images.

    Raises:
        OperatorError: If it is unclear which of such numbers is white.
    """
    if values.ndim < 3:
        return _table(values, warn)

    if values.dtype.kind == "f":
        _warn_if_pixels(values, warn)
        return to_tensor(_channels_first(values))
    images = values[:, None] if values.ndim == 3 else _channels_first(values)
    return _scaled(images, warn)


def _table(values: Array, warn: Warn) -> Tensor:
    """Return the numbers without scaling. Bytes and truth values become floats; other integers stay, for embeddings."""
    _warn_if_pixels(values, warn)
    return to_tensor(values.astype(np.float32) if values.dtype.itemsize == 1 else values)


def _scaled(images: Array, warn: Warn) -> Tensor:
    if images.dtype.kind == "b":
        return to_tensor(images.astype(np.float32))
    if images.dtype.kind == "u" and images.dtype.itemsize == 2:
        if images.max(initial=0) <= WHITE:
            _warn_of_counts(WHITE_IN_16_BITS, warn)
        return to_tensor(images.astype(np.float32) / WHITE_IN_16_BITS)

    # Files and libraries often widen bytes to other integers.
    lowest = images.min(initial=0)
    highest = images.max(initial=0)
    if lowest < 0 or highest > WHITE:
        raise OperatorError(f"the images range from {lowest} to {highest}, not from 0 to 255: store them as floats")
    if images.dtype != np.uint8 and highest < WHITE:
        _warn_of_counts(WHITE, warn)
    return to_tensor(images.astype(np.uint8, copy=False), warn)


def _channels_first(images: Array) -> Array:
    has_channels_last = images.ndim == 4 and images.shape[3] <= MAX_CHANNELS
    if has_channels_last and (images.dtype.kind != "f" or images.shape[1] > MAX_CHANNELS):
        return np.ascontiguousarray(images.transpose(0, 3, 1, 2))
    return images


def _warn_of_counts(white: int, warn: Warn) -> None:
    warn(f"the inputs are treated as pixels and divided by {white:,}, but none is white: store counts as floats")


def _warn_if_pixels(values: Array, warn: Warn) -> None:
    if values.min(initial=0) == 0 and values.max(initial=0) == WHITE:
        warn("the inputs range from 0 to 255, and are not scaled: if they are pixels, divide them in a transform")
