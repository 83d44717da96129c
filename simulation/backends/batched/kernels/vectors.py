"""Compiled passes through the layers that take vectors, and the loss; needs numba.

`layer` is a `table.Layer`. `stepped_P` gets the gradients of the parameters.

B = examples of a step, I = inputs of a layer, O = its outputs, N = examples of a client, P = all parameters
"""

from math import exp, log, nan
from typing import Any

from .arithmetic import Array, add, compiled, copy, fill, matrix
from .products import add_dot_products, add_products


@compiled
def linear(layer: Any, params_P: Array, rows_BI: Array, out_BO: Array) -> None:
    for r in range(len(out_BO)):
        if layer.bias < layer.end:
            copy(params_P[layer.bias : layer.end], out_BO[r])
        else:
            fill(params_P.dtype.type(0), out_BO[r])
    add_dot_products(rows_BI, matrix(params_P, layer.weight, layer.outputs, layer.inputs), out_BO)


@compiled
def add_linear_input_gradient(layer: Any, params_P: Array, gradient_BO: Array, gradient_BI: Array) -> None:
    add_products(gradient_BO.T, matrix(params_P, layer.weight, layer.outputs, layer.inputs), gradient_BI)


@compiled
def add_linear_gradient(layer: Any, rows_BI: Array, gradient_BO: Array, stepped_P: Array) -> None:
    add_products(gradient_BO, rows_BI, matrix(stepped_P, layer.weight, layer.outputs, layer.inputs))
    if layer.bias < layer.end:
        for r in range(len(gradient_BO)):
            add(stepped_P.dtype.type(1), gradient_BO[r], stepped_P[layer.bias : layer.end])


@compiled
def low_rank(
    layer: Any, params_P: Array, base_NO: Array, gram_NN: Array, rows: Array, saved: Array, out_BO: Array
) -> None:
    """Write the outputs of a first layer in low-rank form, scale · base + gram · coefficients, to out_BO.

    Args:
        base_NO: The outputs of all the client's examples with the version's weights.
        gram_NN: The dot products of these examples with each other, plus 1 if the layer has a bias.
        rows: The examples of the batch.
        saved: Space for B · N numbers.
    """
    examples, outputs = base_NO.shape
    scale = params_P[layer.bias]
    gram_BN = matrix(saved, 0, len(rows), examples)
    for r in range(len(rows)):
        base = base_NO[rows[r]]
        out = out_BO[r]
        for k in range(outputs):
            out[k] = scale * base[k]
        copy(gram_NN[rows[r]], gram_BN[r])
    add_products(gram_BN.T, matrix(params_P, layer.weight, examples, outputs), out_BO)


@compiled
def add_low_rank_gradient(layer: Any, rows: Array, gradient_BO: Array, stepped_P: Array) -> None:
    """Add each example's gradient to its row of the coefficients."""
    for r in range(len(rows)):
        add(stepped_P.dtype.type(1), gradient_BO[r], stepped_P[layer.weight + rows[r] * layer.outputs :])


@compiled
def relu(values: Array, out: Array) -> None:
    zero = values.dtype.type(0)
    for p in range(len(values)):
        out[p] = zero if values[p] < zero else values[p]


@compiled
def relu_input_gradient(out: Array, gradient: Array, input_gradient: Array) -> None:
    zero = out.dtype.type(0)
    for p in range(len(out)):
        passed = gradient[p]  # read in any case, or LLVM would not vectorize the loop
        input_gradient[p] = zero if out[p] <= zero else passed


@compiled
def cross_entropy(out_BO: Array, targets: Array, rows: Array, gradient_BO: Array, factor: float) -> float:
    """Return the cross-entropy summed over a batch, and write its gradient times `factor` to gradient_BO.

    Row r of the logits `out_BO` has the class targets[rows[r]]. Its gradient is its softmax, minus 1 at that class.
    The largest logit is subtracted first, so that exp can't overflow.
    """
    classes = out_BO.shape[1]
    loss = 0.0
    for r in range(len(out_BO)):
        target = targets[rows[r]]
        if not 0 <= target < classes:  # the targets have changed since they were checked
            return nan

        max_logit = out_BO[r, 0]
        for k in range(classes):
            max_logit = max(max_logit, out_BO[r, k])

        exp_sum = 0.0
        for k in range(classes):
            gradient_BO[r, k] = exp(out_BO[r, k] - max_logit)
            exp_sum += gradient_BO[r, k]
        loss += log(exp_sum) - (out_BO[r, target] - max_logit)

        for k in range(classes):
            gradient_BO[r, k] *= factor / out_BO.dtype.type(exp_sum)
        gradient_BO[r, target] -= factor
    return loss
