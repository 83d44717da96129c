"""The compiled max-pooling against torch, with ties, infinities and NaN at every place of a window."""

from itertools import product
from math import inf, nan

import numpy as np
import pytest
import torch
from numba import njit

from murmur.simulation.backends.batched.kernels.max_pool import max_pool, max_pool_input_gradient
from murmur.simulation.backends.batched.kernels.table import MAX_POOL, Layer

pytestmark = pytest.mark.slow
ONE_WINDOW = Layer(
    MAX_POOL, inputs=4, outputs=1, channels=1, height=2, width=2, out_channels=1, out_height=1, out_width=1, window=2
)


@njit
def pool_and_differentiate(layer, images, examples):
    places = np.empty(examples, images.dtype)
    maxima = np.empty(examples, images.dtype)
    input_gradient = np.empty_like(images)
    max_pool(layer, images, places, maxima, examples)
    max_pool_input_gradient(layer, np.ones(examples, images.dtype), places, input_gradient, examples)
    return maxima, input_gradient


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_maxima_and_gradients_are_those_of_torch(dtype: torch.dtype) -> None:
    windows = torch.tensor(list(product([-inf, -1, 2, inf, nan], repeat=4)), dtype=dtype, requires_grad=True)
    expected = torch.nn.functional.max_pool2d(windows.view(-1, 1, 2, 2), 2)
    expected.sum().backward()

    examples_last = windows.detach().numpy().T.flatten()
    maxima, input_gradient = pool_and_differentiate(ONE_WINDOW, examples_last, len(windows))

    np.testing.assert_array_equal(maxima, expected.detach().flatten())
    np.testing.assert_array_equal(input_gradient.reshape(4, -1).T, windows.grad)
