"""Compiled loops over vectors and matrices; needs numba. They are written so that LLVM vectorizes them.

B = rows, I = numbers in a row
"""

from typing import Any

import numpy as np
from numba import njit

Array = np.ndarray[Any, Any]
# Only the function that Python calls is cached. The others need no wrappers, which would take a third of the time to
# compile.
_INNER: dict[str, Any] = {"nogil": True, "no_cpython_wrapper": True, "no_cfunc_wrapper": True, "error_model": "numpy"}
compiled = njit(fastmath={"contract"}, **_INNER)  # allows fused multiply-add
summing = njit(fastmath={"contract", "nsz", "reassoc"}, **_INNER)  # also allows any order of sums, like BLAS


@compiled
def matrix(numbers: Array, start: int, rows: int, columns: int) -> Array:
    """Return a view of consecutive numbers as a matrix."""
    return numbers[start : start + rows * columns].reshape(rows, columns)


@compiled
def copy(source: Array, to: Array) -> None:
    """Copy source to `to` in a loop that is vectorized, which numba's `to[:] = source` is not."""
    for p in range(len(source)):
        to[p] = source[p]


@compiled
def fill(value: float, to: Array) -> None:
    for p in range(len(to)):
        to[p] = value


@compiled
def add(factor: float, source: Array, to: Array) -> None:
    """Add factor · source to `to`."""
    for p in range(len(source)):
        to[p] += factor * source[p]


@summing
def sum_of(values: Array) -> float:
    total = values.dtype.type(0)
    for p in range(len(values)):
        total += values[p]
    return total


@compiled
def transpose(source_BI: Array, to_IB: Array) -> None:
    for r in range(source_BI.shape[0]):
        for i in range(source_BI.shape[1]):
            to_IB[i, r] = source_BI[r, i]
