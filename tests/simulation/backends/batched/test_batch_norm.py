"""BatchNorm for several clients at once, against one call for each, in all memory layouts."""

from itertools import product

import pytest
import torch
from alike import Classes, assert_equal, both, recipe
from torch import nn

from murmur.simulation.backends.batched.batch_norm import normalize_by_client

pytestmark = pytest.mark.slow

LAYOUTS = torch.contiguous_format, torch.channels_last


@pytest.mark.parametrize("image", [(3, 5, 5), (3, 1, 5), (3, 5, 1), (1, 5, 5)], ids=str)
@pytest.mark.parametrize("sizes", [(1,), (1, 1), (4,), (4, 4), (4, 1), (4, 1, 1), (4, 2, 4)], ids=str)
def test_gradients_do_not_depend_on_the_layout(sizes: tuple[int, ...], image: tuple[int, ...]) -> None:
    width = max(sizes)
    rows, gradient = torch.randn(2, len(sizes) * width, *image, dtype=torch.float64)
    rows.requires_grad_()
    weight = torch.rand(len(sizes), image[0], dtype=torch.float64, requires_grad=True)

    alone = torch.zeros_like(rows)
    for k, size in enumerate(sizes):
        own = slice(k * width, k * width + size)
        alone[own] = nn.functional.batch_norm(rows[own], None, None, weight[k], training=True)
    expected = torch.autograd.grad(alone, [rows, weight], gradient)

    for layout, gradient_layout in product(LAYOUTS, LAYOUTS):
        arranged = rows.contiguous(memory_format=layout)
        together = normalize_by_client(arranged, sizes, [None, None, weight, None], momentum=0.1, eps=1e-5)
        found = torch.autograd.grad(together, [rows, weight], gradient.contiguous(memory_format=gradient_layout))
        torch.testing.assert_close(found, expected)


@pytest.mark.release
@pytest.mark.usefixtures("without_machine_code")
def test_a_client_whose_last_batch_is_one_image_trains_as_it_would_alone() -> None:
    def model() -> nn.Module:
        first = nn.Conv2d(1, 3, 3, padding=1), nn.BatchNorm2d(3), nn.ReLU(), nn.MaxPool2d(2)
        return nn.Sequential(*first, nn.Conv2d(3, 4, 3), nn.Flatten(), nn.Linear(16, 4))

    tasks = [Classes(model, k, rows, (1, 8, 8), torch.float64) for k, rows in enumerate((12, 9, 8, 8, 8))]
    assert_equal(*both(tasks, recipe()))
