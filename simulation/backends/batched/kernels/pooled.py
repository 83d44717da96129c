"""Compiled gradients of a convolution followed by max-pooling and ReLU; needs numba.

Only positive maxima of a pooling window have a gradient, at most one in four with 2 × 2 windows. For each, rows of the
inputs or of the weights are added, as long as the kernel is wide.

B = examples, H, W = size of the convolution's input, h, w = windows, I = input channels, O = output channels,
k = size of the kernel
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numba import njit

Array = np.ndarray[Any, Any]
BLOCK = 5  # rows added in one pass
compiled = njit(nogil=True, cache=True, fastmath={"contract"})


@compiled
def gradients(
    grad_BhwO: Array,
    out_BhwO: Array,
    place_BhwO: Array,
    rows_BHWI: Array,
    weight_OkkI: Array,
    padding: int,
    by_weight_OkkI: Array,
    by_bias_O: Array,
    by_row_BHWI: Array,
) -> None:
    """Add the gradients of the weights and the bias, and write those of the rows, unless by_row_BHWI is empty.

    grad_BhwO: gradient of ReLU's output, out_BhwO. place_BhwO: index of each maximum in the convolution's output.
    """
    (b, h, w, o) = grad_BhwO.shape
    (_, high, wide, i) = rows_BHWI.shape
    k = weight_OkkI.shape[1]
    around = wide + 2 * padding
    line = (wide + 2 * padding) * i
    piece = k * i
    padded = np.zeros((b, high + 2 * padding, around, i), rows_BHWI.dtype)
    for n in range(b):
        for y in range(high):
            _copy(rows_BHWI[n, y], padded[n, padding + y][padding : padding + wide])
    wanted = len(by_row_BHWI) > 0
    by_padded = np.zeros_like(padded) if wanted else padded[:0]
    flat = padded.reshape(-1)
    by_flat = by_padded.reshape(-1)
    weights = weight_OkkI.reshape(-1)
    room = b * h * w + BLOCK
    first_O = np.empty((o, room), np.int64)
    factor_O = np.empty((o, room), flat.dtype)
    count_O = np.zeros(o, np.int64)
    firsts = np.empty(o, np.int64)
    channels = np.empty(o, np.int64)
    pieces = np.empty(o + BLOCK, np.int64)
    factors = np.empty(o + BLOCK, flat.dtype)
    for n in range(b):
        for r in range(h):
            for c in range(w):
                left = 0
                for m in range(o):
                    if out_BhwO[n, r, c, m] > 0:
                        y, x = divmod(place_BhwO[n, r, c, m], around - k + 1)
                        first = ((n * (high + 2 * padding) + y) * around + x) * i
                        at = count_O[m]
                        first_O[m, at], factor_O[m, at], count_O[m] = first, grad_BhwO[n, r, c, m], at + 1
                        firsts[left], channels[left] = first, m
                        left += 1
                while wanted and left:  # all channels with their maximum at the same place
                    first = firsts[0]
                    same = 0
                    others = 0
                    for j in range(left):
                        if firsts[j] == first:
                            pieces[same], factors[same] = channels[j] * k * piece, grad_BhwO[n, r, c, channels[j]]
                            same += 1
                        else:
                            firsts[others], channels[others] = firsts[j], channels[j]
                            others += 1
                    left = others
                    for y in range(k):
                        into = by_flat[first + y * line : first + y * line + piece]
                        _add(into, factors, pieces, same, y * piece, weights)
    for m in range(o):
        for y in range(k):
            _add(by_weight_OkkI[m, y].reshape(-1), factor_O[m], first_O[m], count_O[m], y * line, flat)
        by_bias_O[m] += factor_O[m, : count_O[m]].sum()
    if wanted:
        for n in range(b):
            for y in range(high):
                _copy(by_padded[n, padding + y][padding : padding + wide], by_row_BHWI[n, y])


@compiled
def _copy(source_WI: Array, to_WI: Array) -> None:
    """to_WI[:] = source_WI; numba takes seconds to compile the error message of that assignment."""
    for x in range(source_WI.shape[0]):
        for i in range(source_WI.shape[1]):
            to_WI[x, i] = source_WI[x, i]


@compiled
def _add(into: Array, factors: Array, firsts: Array, count: int, ahead: int, flat: Array) -> None:
    """into += Σ factor · the row of flat that starts at first + ahead; the last block is padded with zeros."""
    length = len(into)
    for j in range(count, count + -count % BLOCK):
        factors[j], firsts[j] = 0, 0
    for j in range(0, count, BLOCK):
        f0 = factors[j]
        f1 = factors[j + 1]
        f2 = factors[j + 2]
        f3 = factors[j + 3]
        f4 = factors[j + 4]
        a0 = firsts[j]
        a1 = firsts[j + 1]
        a2 = firsts[j + 2]
        a3 = firsts[j + 3]
        a4 = firsts[j + 4]
        v0 = flat[a0 + ahead :][:length]
        v1 = flat[a1 + ahead :][:length]
        v2 = flat[a2 + ahead :][:length]
        v3 = flat[a3 + ahead :][:length]
        v4 = flat[a4 + ahead :][:length]
        for i in range(length):
            into[i] += f0 * v0[i] + f1 * v1[i] + f2 * v2[i] + f3 * v3[i] + f4 * v4[i]
