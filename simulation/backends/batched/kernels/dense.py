"""Compiled training for networks of linear layers and ReLU; needs numba.

This avoids the cost of Python, dispatch and memory allocation between steps, and keeps a client's weights in a core's
cache. The loops over inputs are vectorized and unrolled, so that each loaded number is used several times.

K = clients, N = examples of a client, B = examples of a step, I = inputs of a layer, O = its outputs, P = all weights
and biases, layer by layer
"""

from __future__ import annotations

from math import exp, log
from typing import Any

import numpy as np
from numba import (
    carray,  # pyright: ignore[reportPrivateImportUsage]: documented under this name
    njit,
    types,
)
from numba.extending import intrinsic

Array = np.ndarray[Any, Any]
LINE = 16  # numbers per cache line or more, for float32 and float64
# The columns of `clients_K5`, in the order of `_KernelRecord` in ../dense.py.
INPUTS_ADDRESS, TARGETS_ADDRESS, ROWS, EXAMPLES, GRAM_ADDRESS = range(5)
compiled = njit(nogil=True, cache=True, fastmath={"contract"})  # allows fused multiply-add


def _define_pointer(_: Any, address: Any, like: Any) -> Any:
    """Return the signature and code generator of an intrinsic that casts an address to a pointer to `like`'s dtype."""

    def generate_code(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return builder.inttoptr(arguments[0], context.get_value_type(signature.return_type))

    return types.CPointer(like.dtype)(address, like), generate_code


_pointer: Any = intrinsic(_define_pointer)  # called in compiled code with (address, like)


@compiled
def _aligned(size: int, like: Array) -> Array:
    """Return an uninitialized array with the dtype of `like` that starts at a cache line of 64 bytes."""
    numbers_per_line = 64 // like.itemsize
    oversized = np.empty(size + numbers_per_line, like.dtype)
    first = -(oversized.ctypes.data // like.itemsize) % numbers_per_line
    return oversized[first : first + size]


@compiled
def train(
    clients_K5: Array,
    order: Array,
    weight_K: Array,
    widths: Array,
    start_P: Array,
    sgd: tuple[float, float, float, float],
    epochs: int,
    batch_size: int,
    total_P: Array,
) -> float:
    """Train clients one after the other with SGD and cross-entropy, and return the sum of their losses.

    Their weighted parameters are added to `total_P`. No array is returned: numba would call Python to create it, and
    there lose the exception of a signal that arrived meanwhile.

    If `start_P` is longer than `total_P`, the first layer has the low-rank form a W + Cᵀ X of `low_rank.FirstLayer`,
    with the version's weights W, a scale a, the client's examples X and coefficients C (N, O). Then:

    - A client's inputs are the layer's outputs with W, (N, O). They are overwritten with C times the client's weight.
    - Its Gram matrix (N, N) has the dot products of its examples with each other, plus 1.
    - `start_P` has zeros with space for the largest C; then a = 1 and zeros up to a whole LINE; then the other layers.
    - `total_P` has the same layout from a on.

    Args:
        clients_K5: For each client, the addresses of its inputs (rows, I) and of its int64 class numbers (rows,), the
            number of these rows, its number N of examples per epoch, and the address of its Gram matrix or 0.
        order: For each client and epoch, the numbers of its N rows in the order of training.
        weight_K: Each client's weight in the sum.
        widths: The width of the input, then that of each layer's output.
        start_P: The parameters from which each client starts.
        sgd: Learning rate, momentum, weight decay, and the strength of the proximal term towards `start_P`.
        total_P: The sum, in float64.
    """
    params_P = _aligned(len(start_P), start_P)
    loss = 0.0
    order_start = 0
    coefficient_space = len(start_P) - len(total_P)  # 0 without the low-rank form
    momentum = sgd[1]
    velocity_P = np.empty_like(start_P) if momentum else start_P[:0].copy()

    for k in range(len(clients_K5)):
        rows = clients_K5[k, ROWS]
        examples = clients_K5[k, EXAMPLES]
        width = widths[1] if coefficient_space else widths[0]
        coefficient_rows = examples if coefficient_space else 0
        inputs = carray(_pointer(clients_K5[k, INPUTS_ADDRESS], start_P), (rows, width))
        targets = carray(_pointer(clients_K5[k, TARGETS_ADDRESS], order), (rows,))
        gram_NN = carray(_pointer(clients_K5[k, GRAM_ADDRESS], start_P), (coefficient_rows, coefficient_rows))

        _copy(start_P, params_P)
        velocity_P[:] = 0
        # A client's C is at the end of the space, so that a and the other layers are at the same place for all clients.
        offset = coefficient_space - coefficient_rows * width
        for _ in range(epochs):
            epoch_order = order[order_start : order_start + examples]
            loss += _train_epoch(
                inputs,
                gram_NN,
                targets,
                epoch_order,
                widths,
                start_P[offset:],
                params_P[offset:],
                velocity_P[offset:],
                sgd,
                batch_size,
            )
            order_start += examples

        _add(weight_K[k], params_P[coefficient_space:], total_P)
        for n in range(coefficient_rows):  # inputs = weight · C
            inputs[n] = 0
            _add(weight_K[k], params_P[offset + n * width : offset + (n + 1) * width], inputs[n])
    return loss


@compiled
def _train_epoch(
    inputs: Array,
    gram_NN: Array,
    targets: Array,
    order: Array,
    widths: Array,
    start_P: Array,
    params_P: Array,
    velocity_P: Array,
    sgd: tuple[float, float, float, float],
    batch_size: int,
) -> float:
    """Train one client for one epoch, and return the sum of its losses.

    The parameters are one flat array, with each layer's weight (O, I) followed by its bias (O,). A first layer in
    low-rank form has its coefficients (N, O) instead, followed by a LINE that starts with its scale.

    Args:
        inputs: The client's examples. In low-rank form, their outputs of the first layer with the version's weights.
        gram_NN: The dot products of the examples with each other, plus 1. It is empty without the low-rank form.
        targets: The class number of each row of `inputs`.
        order: The rows of this epoch, in order.
        widths: The width of the input, then that of each layer's output.
        start_P: The parameters at the start of the round, towards which the proximal term pulls.
        params_P: The current parameters, which are updated in place.
        velocity_P: The momentum buffer times -lr, which is updated in place. It is empty without momentum.
        sgd: Learning rate, momentum, weight decay, and the strength of the proximal term.
    """
    layers = len(widths) - 1
    coefficient_rows = len(gram_NN)  # 0 without the low-rank form
    to_dtype = start_P.dtype.type
    lr = sgd[0]
    momentum = to_dtype(sgd[1])
    lr_decay = to_dtype(lr * sgd[2])
    lr_mu = to_dtype(lr * sgd[3])

    # activations[n] is the input of layer n. The backward pass alternates between the two rows of `gradients`.
    buffer_size = batch_size * widths.max()
    buffer_size += -buffer_size % LINE
    activations = _aligned((layers + 1) * buffer_size, start_P).reshape(layers + 1, buffer_size)
    gradients = _aligned(2 * buffer_size, start_P).reshape(2, buffer_size)

    # All gradients include the factor -lr, so a step only adds them: to the velocity, or straight to the parameters.
    stepped_P = velocity_P if momentum else params_P
    loss = 0.0
    for first in range(0, len(order), batch_size):
        rows = order[first : first + batch_size]
        n_rows = len(rows)
        rows_BI = activations[0, : n_rows * widths[0]].reshape(n_rows, widths[0])
        if not coefficient_rows:
            for r in range(n_rows):
                _copy(inputs[rows[r]], rows_BI[r])

        # Forward pass. Layer n's parameters begin at `offset`.
        offset = 0
        for n in range(layers):
            n_in = widths[n]
            n_out = widths[n + 1]
            out_BO = activations[n + 1, : n_rows * n_out].reshape(n_rows, n_out)
            floor = to_dtype(0 if n < layers - 1 else -np.inf)  # ReLU, except after the last layer
            if coefficient_rows and n == 0:
                _forward_low_rank(inputs, gram_NN, rows, params_P, floor, out_BO)
                offset = coefficient_rows * n_out + LINE
            else:
                bias_offset = offset + n_out * n_in
                weight_OI = params_P[offset:bias_offset].reshape(n_out, n_in)
                _forward_linear(rows_BI, weight_OI, params_P[bias_offset : bias_offset + n_out], floor, out_BO)
                offset = bias_offset + n_out
            rows_BI = out_BO

        gradient_BO = gradients[layers % 2, : n_rows * widths[layers]].reshape(n_rows, widths[layers])
        loss += _cross_entropy(rows_BI, targets, rows, gradient_BO, to_dtype(-lr / n_rows))

        # Backward pass. Layer n's parameters are [offset:end].
        for n in range(layers - 1, -1, -1):
            n_in = widths[n]
            n_out = widths[n + 1]
            end = offset
            offset = end - n_out * n_in - n_out if n else 0
            bias_offset = offset + n_out * n_in
            rows_BI = activations[n, : n_rows * n_in].reshape(n_rows, n_in)
            gradient_BI = gradients[n % 2, : n_rows * n_in].reshape(n_rows, n_in)
            if n:  # pass the gradient to the previous layer before this layer's weights change
                gradient_BI[:] = 0
                _add_products(gradient_BO.T, params_P[offset:bias_offset].reshape(n_out, n_in), gradient_BI)
                _backward_relu(rows_BI, gradient_BI)

            if momentum or lr_decay or lr_mu:
                carry = momentum or to_dtype(1)
                _decay(stepped_P[offset:end], carry, params_P[offset:end], start_P[offset:end], lr_decay, lr_mu)
            if coefficient_rows and n == 0:  # each example's gradient goes to its row of the coefficients
                for r in range(n_rows):
                    _add(to_dtype(1), gradient_BO[r], stepped_P[rows[r] * n_out : rows[r] * n_out + n_out])
            else:  # the weight, then the bias
                _add_products(gradient_BO, rows_BI, stepped_P[offset:bias_offset].reshape(n_out, n_in))
                for r in range(n_rows):
                    _add(to_dtype(1), gradient_BO[r], stepped_P[end - n_out : end])
            gradient_BO = gradient_BI

        if momentum:
            _add(to_dtype(1), velocity_P, params_P)
    return loss


@compiled
def _forward_low_rank(
    base_NO: Array, gram_NN: Array, rows: Array, params_P: Array, floor: float, out_BO: Array
) -> None:
    """Write the outputs of a first layer in low-rank form, max(a · base + gram · C, floor), for these rows to out_BO.

    Args:
        base_NO: The outputs of all the client's examples with the version's weights.
        gram_NN: The dot products of these examples with each other, plus 1.
        rows: The examples of the batch.
        params_P: The coefficients C (N, O), followed by the scale a.
        floor: 0 for ReLU, or -inf for no activation.
    """
    examples, n_out = base_NO.shape
    scale = params_P[examples * n_out]

    gram_BN = np.empty((len(rows), examples), gram_NN.dtype)
    for r in range(len(rows)):
        base = base_NO[rows[r]]
        out = out_BO[r]
        for k in range(n_out):
            out[k] = scale * base[k]
        _copy(gram_NN[rows[r]], gram_BN[r])

    _add_products(gram_BN.T, params_P[: examples * n_out].reshape(examples, n_out), out_BO)

    for r in range(len(rows)):
        out = out_BO[r]
        for k in range(n_out):
            out[k] = floor if out[k] < floor else out[k]


@compiled
def _copy(source: Array, to: Array) -> None:
    """Copy source to `to` in a loop that is vectorized, which numba's `to[:] = source` is not."""
    for p in range(len(source)):
        to[p] = source[p]


@compiled
def _add(factor: float, source: Array, to: Array) -> None:
    """Add factor · source to `to`."""
    for p in range(len(source)):
        to[p] += factor * source[p]


@compiled
def _decay(stepped_P: Array, carry: float, params_P: Array, start_P: Array, lr_decay: float, lr_mu: float) -> None:
    """Apply the terms of an SGD step that don't depend on the batch: momentum, weight decay and the proximal term.

    `stepped_P` is either the velocity, with the momentum as `carry`, or `params_P` itself, with a `carry` of 1.
    """
    for p in range(len(params_P)):
        stepped_P[p] = carry * stepped_P[p] - lr_decay * params_P[p] - lr_mu * (params_P[p] - start_P[p])


@compiled
def _backward_relu(rows_BI: Array, gradient_BI: Array) -> None:
    """Set the gradient to zero where ReLU's output `rows_BI` was 0."""
    zero = rows_BI.dtype.type(0)
    for r in range(len(rows_BI)):
        row = rows_BI[r]
        gradient = gradient_BI[r]
        for k in range(len(row)):
            gradient[k] = zero if row[k] <= zero else gradient[k]


@compiled
def _cross_entropy(out_BO: Array, targets: Array, rows: Array, gradient_BO: Array, factor: float) -> float:
    """Return the cross-entropy summed over a batch, and write its gradient times `factor` to gradient_BO.

    Row r of the logits `out_BO` has the class targets[rows[r]]. Its gradient is its softmax, minus 1 at that class.
    The largest logit is subtracted first, so that exp can't overflow.
    """
    loss = 0.0
    for r in range(len(out_BO)):
        target = targets[rows[r]]
        max_logit = out_BO[r].max()
        exp_sum = 0.0
        for k in range(out_BO.shape[1]):
            gradient_BO[r, k] = exp(out_BO[r, k] - max_logit)
            exp_sum += gradient_BO[r, k]
        loss += log(exp_sum) - (out_BO[r, target] - max_logit)

        for k in range(out_BO.shape[1]):
            gradient_BO[r, k] *= factor / out_BO.dtype.type(exp_sum)
        gradient_BO[r, target] -= factor
    return loss


@njit(nogil=True, cache=True, fastmath={"contract", "nsz", "reassoc"})  # allows any order of sums, like BLAS
def _forward_linear(rows_BI: Array, weight_OI: Array, bias_O: Array, floor: float, out_BO: Array) -> None:
    """Write max(rows_BI · weight_OIᵀ + bias_O, floor) to out_BO. The floor is 0 for ReLU, or -inf for no activation.

    The product is unrolled in blocks of 5 rows by 2 outputs, so that each loaded number is used several times.
    """
    (n_rows, n_in) = rows_BI.shape
    n_out = len(bias_O)
    zero = weight_OI.dtype.type(0)
    blocked_rows = n_rows - n_rows % 5
    blocked_outputs = n_out - n_out % 2

    # In a block, x0 to x4 are the rows, and v and w the weights of two outputs. v0 to v4 and w0 to w4 are the ten dot
    # products, which stay in registers.
    for k in range(0, blocked_outputs, 2):
        v = weight_OI[k]
        w = weight_OI[k + 1]
        for r in range(0, blocked_rows, 5):
            x0 = rows_BI[r]
            x1 = rows_BI[r + 1]
            x2 = rows_BI[r + 2]
            x3 = rows_BI[r + 3]
            x4 = rows_BI[r + 4]
            v0 = v1 = v2 = v3 = v4 = w0 = w1 = w2 = w3 = w4 = zero
            for i in range(n_in):
                v0 += x0[i] * v[i]
                v1 += x1[i] * v[i]
                v2 += x2[i] * v[i]
                v3 += x3[i] * v[i]
                v4 += x4[i] * v[i]
                w0 += x0[i] * w[i]
                w1 += x1[i] * w[i]
                w2 += x2[i] * w[i]
                w3 += x3[i] * w[i]
                w4 += x4[i] * w[i]
            for n, (first_output, second_output) in enumerate(((v0, w0), (v1, w1), (v2, w2), (v3, w3), (v4, w4))):
                out_BO[r + n, k] = first_output
                out_BO[r + n, k + 1] = second_output

    # Compute the dot products that no block covered, then add the bias and apply the floor.
    for r in range(n_rows):
        for k in range(blocked_outputs if r < blocked_rows else 0, n_out):
            total = zero
            v = weight_OI[k]
            x = rows_BI[r]
            for i in range(n_in):
                total += v[i] * x[i]
            out_BO[r, k] = total
        for k in range(n_out):
            biased = out_BO[r, k] + bias_O[k]
            out_BO[r, k] = floor if biased < floor else biased


@compiled
def _add_products(factor_KM: Array, rows_KI: Array, sum_MI: Array) -> None:
    """Add factor_KMᵀ · rows_KI to sum_MI: row m of the sum gains Σ factor_KM[k, m] · rows_KI[k] over all k.

    Here K and M are just numbers of rows. The product is unrolled in blocks of 5 sums by 4 rows, so that each loaded
    number is used several times. LLVM vectorizes this order of loops.
    """
    (n_rows, width) = rows_KI.shape
    n_sums = len(sum_MI)
    blocked_sums = n_sums - n_sums % 5
    rows_in_fours = n_rows - n_rows % 4
    rows_in_pairs = n_rows - n_rows % 2

    # In a block, s0 to s4 are five rows of the sum, and u, v, w and x are four of rows_KI. Their factors are e, f, g
    # and h: e2 is the factor of u in s2.
    for s in range(0, blocked_sums, 5):
        s0 = sum_MI[s]
        s1 = sum_MI[s + 1]
        s2 = sum_MI[s + 2]
        s3 = sum_MI[s + 3]
        s4 = sum_MI[s + 4]
        for r in range(0, rows_in_fours, 4):
            u = rows_KI[r]
            v = rows_KI[r + 1]
            w = rows_KI[r + 2]
            x = rows_KI[r + 3]
            e = factor_KM[r]
            f = factor_KM[r + 1]
            g = factor_KM[r + 2]
            h = factor_KM[r + 3]
            e0 = e[s]
            e1 = e[s + 1]
            e2 = e[s + 2]
            e3 = e[s + 3]
            e4 = e[s + 4]
            f0 = f[s]
            f1 = f[s + 1]
            f2 = f[s + 2]
            f3 = f[s + 3]
            f4 = f[s + 4]
            g0 = g[s]
            g1 = g[s + 1]
            g2 = g[s + 2]
            g3 = g[s + 3]
            g4 = g[s + 4]
            h0 = h[s]
            h1 = h[s + 1]
            h2 = h[s + 2]
            h3 = h[s + 3]
            h4 = h[s + 4]
            for i in range(width):
                a, b, c, d = u[i], v[i], w[i], x[i]  # read before a write that might change them
                s0[i] = s0[i] + e0 * a + f0 * b + g0 * c + h0 * d
                s1[i] = s1[i] + e1 * a + f1 * b + g1 * c + h1 * d
                s2[i] = s2[i] + e2 * a + f2 * b + g2 * c + h2 * d
                s3[i] = s3[i] + e3 * a + f3 * b + g3 * c + h3 * d
                s4[i] = s4[i] + e4 * a + f4 * b + g4 * c + h4 * d

        # The same for two remaining rows.
        for r in range(rows_in_fours, rows_in_pairs, 2):
            u = rows_KI[r]
            v = rows_KI[r + 1]
            e = factor_KM[r]
            f = factor_KM[r + 1]
            e0 = e[s]
            e1 = e[s + 1]
            e2 = e[s + 2]
            e3 = e[s + 3]
            e4 = e[s + 4]
            f0 = f[s]
            f1 = f[s + 1]
            f2 = f[s + 2]
            f3 = f[s + 3]
            f4 = f[s + 4]
            for i in range(width):
                a = u[i]
                b = v[i]
                s0[i] = s0[i] + e0 * a + f0 * b
                s1[i] = s1[i] + e1 * a + f1 * b
                s2[i] = s2[i] + e2 * a + f2 * b
                s3[i] = s3[i] + e3 * a + f3 * b
                s4[i] = s4[i] + e4 * a + f4 * b

    # Add what no block covered: a last odd row for the sums above, and all rows for the remaining sums.
    for s in range(n_sums):
        x = sum_MI[s]
        for r in range(rows_in_pairs if s < blocked_sums else 0, n_rows):
            v = rows_KI[r]
            factor = factor_KM[r, s]
            for i in range(width):
                x[i] += factor * v[i]
