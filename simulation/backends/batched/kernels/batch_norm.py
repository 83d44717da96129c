"""Compiled passes through BatchNorm in training mode; needs numba.

`layer` is a `table.Layer`. The values have a row for each channel; for vectors, pass transposed views.

C = channels, Q = values of a channel in a step, P = all parameters
"""

from math import sqrt
from typing import Any

from .arithmetic import Array, compiled, matrix, summing
from .table import BATCH_NORM_SAVED

MEAN, INVERSE_DEVIATION, WEIGHT_GRADIENT, BIAS_GRADIENT = range(BATCH_NORM_SAVED)


@summing
def normalize(layer: Any, params_P: Array, values_CQ: Array, saved: Array, out_CQ: Array) -> None:
    """Normalize each channel by its mean and variance in this batch, and update its running statistics."""
    to_dtype = params_P.dtype.type
    channels, count = values_CQ.shape
    saved_C = matrix(saved, 0, BATCH_NORM_SAVED, channels)
    running_2C = matrix(params_P, layer.end, 2, channels)
    for channel in range(channels):
        total = to_dtype(0)
        for q in range(count):
            total += values_CQ[channel, q]
        mean = total / to_dtype(count)

        squares = to_dtype(0)
        for q in range(count):
            deviation = values_CQ[channel, q] - mean
            squares += deviation * deviation
        inverse_deviation = to_dtype(1 / sqrt(squares / count + layer.epsilon))

        scale = params_P[layer.weight + channel] * inverse_deviation
        shift = params_P[layer.bias + channel]
        for q in range(count):
            out_CQ[channel, q] = (values_CQ[channel, q] - mean) * scale + shift

        saved_C[MEAN, channel] = mean
        saved_C[INVERSE_DEVIATION, channel] = inverse_deviation
        running_2C[0, channel] += layer.momentum * (mean - running_2C[0, channel])
        running_2C[1, channel] += layer.momentum * (squares / (count - 1) - running_2C[1, channel])


@summing
def batch_norm_input_gradient(
    layer: Any, params_P: Array, values_CQ: Array, gradient_CQ: Array, saved: Array, input_gradient_CQ: Array
) -> None:
    """Write the gradient of the values, and save those of the weight and the bias."""
    to_dtype = params_P.dtype.type
    channels, count = values_CQ.shape
    saved_C = matrix(saved, 0, BATCH_NORM_SAVED, channels)
    for channel in range(channels):
        mean = saved_C[MEAN, channel]
        inverse_deviation = saved_C[INVERSE_DEVIATION, channel]

        bias_gradient = to_dtype(0)
        weight_gradient = to_dtype(0)
        for q in range(count):
            bias_gradient += gradient_CQ[channel, q]
            weight_gradient += gradient_CQ[channel, q] * (values_CQ[channel, q] - mean)
        weight_gradient *= inverse_deviation
        saved_C[WEIGHT_GRADIENT, channel] = weight_gradient
        saved_C[BIAS_GRADIENT, channel] = bias_gradient

        # Each value also acts through the batch's mean and variance.
        through_mean = bias_gradient / to_dtype(count)
        through_variance = weight_gradient * inverse_deviation / to_dtype(count)
        scale = params_P[layer.weight + channel] * inverse_deviation
        for q in range(count):
            through_batch = through_mean + (values_CQ[channel, q] - mean) * through_variance
            input_gradient_CQ[channel, q] = (gradient_CQ[channel, q] - through_batch) * scale


@compiled
def add_batch_norm_gradient(layer: Any, saved: Array, stepped_P: Array) -> None:
    """Add the gradients that `batch_norm_input_gradient` has saved."""
    saved_C = matrix(saved, 0, BATCH_NORM_SAVED, layer.channels)
    for channel in range(layer.channels):
        stepped_P[layer.weight + channel] += saved_C[WEIGHT_GRADIENT, channel]
        stepped_P[layer.bias + channel] += saved_C[BIAS_GRADIENT, channel]
