"""Compiled training for networks of linear layers and ReLU; needs numba.

This avoids the cost of Python, dispatch and memory allocation between steps, and keeps a client's weights in a core's
cache. The loops over inputs are vectorized and unrolled, so that each loaded number is used several times.

K = clients, B = examples of a step, I = inputs of a layer, O = its outputs, P = all weights and biases, layer by layer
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
compiled = njit(nogil=True, cache=True, fastmath={"contract"})  # allows fused multiply-add


def _address(_: Any, address: Any, like: Any) -> Any:
    """An address as a pointer to numbers of an array's dtype."""

    def code(context: Any, builder: Any, signature: Any, given: Any) -> Any:
        return builder.inttoptr(given[0], context.get_value_type(signature.return_type))

    return types.CPointer(like.dtype)(address, like), code


_pointer: Any = intrinsic(_address)  # called in compiled code with (address, like)


@compiled
def _aligned(size: int, like: Array) -> Array:
    """An uninitialized array that starts at a cache line."""
    line = 64 // like.itemsize
    room = np.empty(size + line, like.dtype)
    first = -(room.ctypes.data // like.itemsize) % line
    return room[first : first + size]


@compiled
def train(
    clients_K5: Array,
    order: Array,
    weight_K: Array,
    sizes: Array,
    start_P: Array,
    sgd: tuple[float, float, float, float],
    epochs: int,
    batch: int,
    total_P: Array,
) -> float:
    """Train clients and return the sum of their losses; adds weight_K times their trained weights to total_P (float64).

    No array is returned: numba would call Python to create it, and there lose the exception of a signal that arrived
    meanwhile.

    clients_K5: addresses of the inputs (rows, I) and the targets (rows,), class numbers in int64; number of rows; N,
    examples per epoch; and 0.
    order: for each client and epoch, its N rows in order.
    sizes: of the input and of each layer's output.
    sgd: learning rate, momentum, weight decay, and the strength of the proximal term towards start_P.
    The loss is cross-entropy.

    If start_P is longer than total_P, the first layer's weights are represented as a W + Cᵀ X, as in
    `lowrank.FirstLayer`. Then a client's inputs are the layer's outputs with W (N, O), which are replaced by C times
    weight_K, and the last address is that of the examples' products with each other, plus 1 (N, N). start_P: zeros with
    space for the largest C; then a, 1, and zeros up to a whole LINE; then the other layers. total_P starts with a.
    """
    own_P = _aligned(len(start_P), start_P)
    loss = 0.0
    first = 0
    room = len(start_P) - len(total_P)
    moved_P = np.empty_like(start_P) if sgd[1] else start_P[:0].copy()
    for k in range(len(clients_K5)):
        rows = clients_K5[k, 2]
        examples = clients_K5[k, 3]
        width, known = (sizes[1], examples) if room else (sizes[0], 0)
        inputs = carray(_pointer(clients_K5[k, 0], start_P), (rows, width))
        targets = carray(_pointer(clients_K5[k, 1], order), (rows,))
        gram_NN = carray(_pointer(clients_K5[k, 4], start_P), (known, known))
        _copy(start_P, own_P)
        moved_P[:] = 0
        at = room - known * width
        for _ in range(epochs):
            taken = order[first : first + examples]
            loss += _epoch(inputs, gram_NN, targets, taken, sizes, start_P[at:], own_P[at:], moved_P[at:], sgd, batch)
            first += examples
        _add(weight_K[k], own_P[room:], total_P)  # the next client starts from the same place
        for n in range(known):
            inputs[n] = 0
            _add(weight_K[k], own_P[at + n * width : at + (n + 1) * width], inputs[n])
    return loss


@compiled
def _epoch(
    inputs: Array,
    gram_NN: Array,
    targets: Array,
    order: Array,
    sizes: Array,
    start_P: Array,
    own_P: Array,
    moved_P: Array,
    sgd: tuple[float, float, float, float],
    batch: int,
) -> float:
    """Train one epoch: updates own_P and the momentum moved_P, and returns the sum of the losses."""
    layers = len(sizes) - 1
    known = len(gram_NN)
    number = start_P.dtype.type
    rate = sgd[0]
    momentum = number(sgd[1])
    decay = number(sgd[0] * sgd[2])
    pull = number(sgd[0] * sgd[3])
    widest = batch * sizes.max()
    loss = 0.0
    widest += -widest % LINE
    outputs = _aligned((layers + 1) * widest, start_P).reshape(layers + 1, widest)
    gradients = _aligned(2 * widest, start_P).reshape(2, widest)
    target_P = moved_P if momentum else own_P
    for first in range(0, len(order), batch):
        rows = order[first : first + batch]
        b = len(rows)
        at = 0
        rows_BI = outputs[0, : b * sizes[0]].reshape(b, sizes[0])
        for r in range(0 if known else b):
            _copy(inputs[rows[r]], rows_BI[r])
        for n in range(layers):
            i = sizes[n]
            o = sizes[n + 1]
            out_BO = outputs[n + 1, : b * o].reshape(b, o)
            least = number(0 if n < layers - 1 else -np.inf)
            if known and not n:
                _recall(inputs, gram_NN, rows, own_P, least, out_BO)
                at = known * o + LINE
            else:
                weight_OI = own_P[at : at + o * i].reshape(o, i)
                _multiply(rows_BI, weight_OI, own_P[at + o * i : at + o * i + o], least, out_BO)
                at += o * i + o
            rows_BI = out_BO
        gradient_BO = gradients[layers % 2, : b * sizes[layers]].reshape(b, sizes[layers])
        loss += _cross_entropy(rows_BI, targets, rows, gradient_BO, number(-rate / b))
        for n in range(layers - 1, -1, -1):
            i = sizes[n]
            o = sizes[n + 1]
            end = at
            at = at - o * i - o if n else 0
            rows_BI = outputs[n, : b * i].reshape(b, i)
            before_BI = gradients[n % 2, : b * i].reshape(b, i)
            if n:
                before_BI[:] = 0
                _add_products(gradient_BO.T, own_P[at : at + o * i].reshape(o, i), before_BI)
                _let_through(rows_BI, before_BI)
            if momentum or decay or pull:
                _draw_back(target_P[at:end], momentum or number(1), own_P[at:end], start_P[at:end], decay, pull)
            if known and not n:
                for r in range(b):
                    _add(number(1), gradient_BO[r], target_P[rows[r] * o : rows[r] * o + o])
            else:
                _add_products(gradient_BO, rows_BI, target_P[at : at + o * i].reshape(o, i))
                for r in range(b):
                    _add(number(1), gradient_BO[r], target_P[end - o : end])
            gradient_BO = before_BI
        if momentum:
            _add(number(1), moved_P, own_P)
    return loss


@compiled
def _recall(base_NO: Array, gram_NN: Array, rows: Array, own_P: Array, least: float, out_BO: Array) -> None:
    """The first layer's outputs for weights a W + Cᵀ X: a · base_NO + gram_NN · C of these rows."""
    n, o = base_NO.shape
    kept = own_P[n * o]
    gram_BN = np.empty((len(rows), n), gram_NN.dtype)
    for r in range(len(rows)):
        base = base_NO[rows[r]]
        out = out_BO[r]
        for k in range(o):
            out[k] = kept * base[k]
        _copy(gram_NN[rows[r]], gram_BN[r])
    _add_products(gram_BN.T, own_P[: n * o].reshape(n, o), out_BO)
    for r in range(len(rows)):
        out = out_BO[r]
        for k in range(o):
            out[k] = least if out[k] < least else out[k]


@compiled
def _copy(source: Array, to: Array) -> None:
    """to[:] = source, vectorized; numba does not vectorize the assignment."""
    for p in range(len(source)):
        to[p] = source[p]


@compiled
def _add(factor: float, source: Array, to: Array) -> None:
    for p in range(len(source)):
        to[p] += factor * source[p]


@compiled
def _draw_back(moved_P: Array, kept: float, own_P: Array, start_P: Array, decay: float, pull: float) -> None:
    """Momentum, weight decay and the proximal term; moved_P may be own_P."""
    for p in range(len(own_P)):
        moved_P[p] = kept * moved_P[p] - decay * own_P[p] - pull * (own_P[p] - start_P[p])


@compiled
def _let_through(rows_BI: Array, gradient_BI: Array) -> None:
    """Backward pass of ReLU: zero where the output was 0."""
    zero = rows_BI.dtype.type(0)
    for r in range(len(rows_BI)):
        row = rows_BI[r]
        gradient = gradient_BI[r]
        for k in range(len(row)):
            gradient[k] = zero if row[k] <= zero else gradient[k]


@compiled
def _cross_entropy(out_BO: Array, targets: Array, rows: Array, gradient_BO: Array, factor: float) -> float:
    """The sum of the losses over the rows; writes its gradient times the factor to gradient_BO."""
    loss = 0.0
    for r in range(len(out_BO)):
        right = targets[rows[r]]
        most = out_BO[r].max()
        total = 0.0
        for k in range(out_BO.shape[1]):
            gradient_BO[r, k] = exp(out_BO[r, k] - most)
            total += gradient_BO[r, k]
        loss += log(total) - (out_BO[r, right] - most)
        for k in range(out_BO.shape[1]):
            gradient_BO[r, k] *= factor / out_BO.dtype.type(total)
        gradient_BO[r, right] -= factor
    return loss


@njit(nogil=True, cache=True, fastmath={"contract", "nsz", "reassoc"})  # allows any order of sums, like BLAS
def _multiply(rows_BI: Array, weight_OI: Array, bias_O: Array, least: float, out_BO: Array) -> None:
    """out_BO = max(rows_BI · weight_OIᵀ + bias_O, least), in blocks of 5 rows by 2 outputs."""
    (b, inputs) = rows_BI.shape
    o = len(bias_O)
    zero = weight_OI.dtype.type(0)
    fives = b - b % 5
    pairs = o - o % 2
    for k in range(0, pairs, 2):
        v = weight_OI[k]
        w = weight_OI[k + 1]
        for r in range(0, fives, 5):
            x0 = rows_BI[r]
            x1 = rows_BI[r + 1]
            x2 = rows_BI[r + 2]
            x3 = rows_BI[r + 3]
            x4 = rows_BI[r + 4]
            v0 = v1 = v2 = v3 = v4 = w0 = w1 = w2 = w3 = w4 = zero
            for i in range(inputs):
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
            for n, (left, right) in enumerate(((v0, w0), (v1, w1), (v2, w2), (v3, w3), (v4, w4))):
                out_BO[r + n, k], out_BO[r + n, k + 1] = left, right
    for r in range(b):
        for k in range(pairs if r < fives else 0, o):
            total = zero
            v = weight_OI[k]
            x = rows_BI[r]
            for i in range(inputs):
                total += v[i] * x[i]
            out_BO[r, k] = total
        for k in range(o):
            found = out_BO[r, k] + bias_O[k]
            out_BO[r, k] = least if found < least else found


@compiled
def _add_products(factor_KM: Array, rows_KI: Array, sum_MI: Array) -> None:
    """sum_MI += factor_KMᵀ · rows_KI, in blocks of 5 sums by 4 rows. LLVM vectorizes this order of loops."""
    (k, inputs) = rows_KI.shape
    m = len(sum_MI)
    fives = m - m % 5
    fours = k - k % 4
    pairs = k - k % 2
    for s in range(0, fives, 5):
        s0 = sum_MI[s]
        s1 = sum_MI[s + 1]
        s2 = sum_MI[s + 2]
        s3 = sum_MI[s + 3]
        s4 = sum_MI[s + 4]
        for r in range(0, fours, 4):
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
            for i in range(inputs):
                a, b, c, d = u[i], v[i], w[i], x[i]  # read before a write that might change them
                s0[i] = s0[i] + e0 * a + f0 * b + g0 * c + h0 * d
                s1[i] = s1[i] + e1 * a + f1 * b + g1 * c + h1 * d
                s2[i] = s2[i] + e2 * a + f2 * b + g2 * c + h2 * d
                s3[i] = s3[i] + e3 * a + f3 * b + g3 * c + h3 * d
                s4[i] = s4[i] + e4 * a + f4 * b + g4 * c + h4 * d
        for r in range(fours, pairs, 2):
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
            for i in range(inputs):
                a = u[i]
                b = v[i]
                s0[i] = s0[i] + e0 * a + f0 * b
                s1[i] = s1[i] + e1 * a + f1 * b
                s2[i] = s2[i] + e2 * a + f2 * b
                s3[i] = s3[i] + e3 * a + f3 * b
                s4[i] = s4[i] + e4 * a + f4 * b
    for s in range(m):
        x = sum_MI[s]
        for r in range(pairs if s < fives else 0, k):
            v = rows_KI[r]
            factor = factor_KM[r, s]
            for i in range(inputs):
                x[i] += factor * v[i]
