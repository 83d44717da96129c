"""The tables from which compiled code reads a network and its clients. Importing this module needs no numba."""

from typing import Any, NamedTuple

import numpy as np

LINE = 16  # numbers per cache line or more, for float32 and float64
BATCH_NORM_SAVED = 4  # numbers per channel that BatchNorm keeps for the backward pass

# The kinds of layers. LOW_RANK is a first linear layer whose change is stored as coefficients of the examples.
LINEAR, LOW_RANK, RELU, BATCH_NORM, CONVOLUTION, MAX_POOL, FLATTEN = range(7)


class Layer(NamedTuple):
    """A layer of a network. Its parameters are in one flat array, and the values of a step in another, the workspace.

    Vectors are stored as (examples, channels), and images as (channels, height, width, examples). A vector has the
    height and the width 0.

    Attributes:
        inputs: The numbers per example that the layer gets.
        outputs: The numbers per example that it returns.
        window: The side of a convolution's kernel, or of a pooling window.
        weight: Where its weight starts in the parameters. For LOW_RANK, where the coefficients start.
        bias: Where its bias starts. It is `end` if it has none. For LOW_RANK, where the scale is.
        begin: Where its trained parameters start.
        end: Where they end. BatchNorm's running means and variances follow.
        source: Where its input starts in the workspace.
        output: Where its output starts.
        saved: Where the values start that it keeps for the backward pass.
    """

    kind: int
    inputs: int
    outputs: int
    channels: int
    height: int
    width: int
    out_channels: int
    out_height: int
    out_width: int
    window: int = 0
    padding: int = 0
    epsilon: float = 0.0
    momentum: float = 0.0
    weight: int = 0
    bias: int = 0
    begin: int = 0
    end: int = 0
    source: int = 0
    output: int = 0
    saved: int = 0


class Client(NamedTuple):
    """A client's data. Its tensors must outlive the call of the compiled code.

    Attributes:
        rows: The length of its inputs and targets. It may train on only some of them.
        gram_address: 0 unless the first layer is LOW_RANK.
    """

    inputs_address: int
    targets_address: int
    rows: int
    steps: int
    gram_address: int = 0


def as_table(records: list[Layer] | list[Client]) -> np.ndarray[Any, Any]:
    """Return records of one class as an array in whose elements compiled code finds the same attributes."""
    defaults = records[0]._field_defaults
    fields = [(name, "f8" if isinstance(defaults.get(name), float) else "i8") for name in records[0]._fields]
    return np.array(records, fields)
