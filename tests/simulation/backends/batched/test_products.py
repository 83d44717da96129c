"""The compiled matrix products, for every remainder of their blocks, against NumPy."""

from itertools import product
from typing import Any

import numpy as np
import pytest
from numba import njit

from murmur.simulation.backends.batched.kernels import instructions
from murmur.simulation.backends.batched.kernels.products import add_dot_products, add_products

pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize("dtype", [np.float32, np.float64]),
]
WIDTHS = range(2, 66)  # up to two runs of two registers


@pytest.fixture(autouse=True, params=[256, 512])
def registers(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Compile for both widths on any processor. The tests compile the functions anew, as numba would reuse them."""
    monkeypatch.setattr(instructions, "register_bits", lambda _: request.param)


def inside_border(rows: int, columns: int, dtype: Any, border: float) -> tuple[Any, Any]:
    """Return a matrix of small whole numbers, whose products are exact, and the larger one of which it is a view."""
    whole = np.full((rows + 2, columns + 2), border, dtype)
    matrix = whole[1:-1, 1:-1]
    matrix[...] = np.random.default_rng([rows, columns]).integers(-9, 10, matrix.shape)
    return matrix, whole


@pytest.mark.matrix(at_most=1)
def test_add_products_reads_and_writes_only_its_views(dtype: Any) -> None:
    call = njit(add_products.py_func)
    for terms, count, width in product((2, 7), range(2, 14), WIDTHS):
        factor_MK, _ = inside_border(count, terms, dtype, np.nan)
        rows_KI, _ = inside_border(terms, width, dtype, np.nan)
        sum_MI, whole = inside_border(count, width, dtype, 0.5)
        expected = whole.copy()
        expected[1:-1, 1:-1] += factor_MK @ rows_KI

        call(factor_MK.T, rows_KI, sum_MI)
        np.testing.assert_array_equal(whole, expected)


@pytest.mark.release
def test_add_dot_products_reads_and_writes_only_its_views(dtype: Any) -> None:
    call = njit(add_dot_products.py_func)
    for left_count, right_count, width in product(range(2, 12), range(2, 6), WIDTHS):
        left_MI, _ = inside_border(left_count, width, dtype, np.nan)
        right_NI, _ = inside_border(right_count, width, dtype, np.nan)
        sum_MN, whole = inside_border(left_count, right_count, dtype, 0.5)
        expected = whole.copy()
        expected[1:-1, 1:-1] += left_MI @ right_NI.T

        call(left_MI, right_NI, sum_MN)
        np.testing.assert_array_equal(whole, expected)
