"""Compiled gradients of convolutions with pooling and ReLU, compared with torch's, in float64."""

from collections.abc import Callable

import pytest
import torch
from alike import SIZES, Classes, assert_equal, both, recipe
from torch import Tensor, nn

from murmur.simulation.backends.batched import pooled

pytestmark = pytest.mark.slow

pytest.importorskip("numba")


@pytest.fixture(autouse=True)
def also_narrow_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pooled, "LEAST", 1)


def drawn(*shape: int, seed: int) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64).requires_grad_()


SHAPES = {  # input (B, I, H, W); output channels, size of the kernel, padding; size of the pooling
    "5 by 5": ((4, 3, 8, 8), (7, 5, 2), 2),
    "places left over": ((3, 2, 7, 9), (6, 3, 1), 2),
    "no padding": ((2, 4, 6, 8), (5, 2, 0), 3),
    "one of each": ((1, 1, 2, 2), (1, 1, 0), 2),
}


@pytest.mark.release
@pytest.mark.parametrize("case", SHAPES)
@pytest.mark.parametrize("wanted", [True, False], ids=["rows too", "weights only"])
def test_gradients_are_torchs(case: str, wanted: bool) -> None:
    shape, (channels, size, padding), window = SHAPES[case]
    convolution, pool = nn.Conv2d(shape[1], channels, size, padding=padding), nn.MaxPool2d(window)
    layer = pooled.pooled(convolution, pool)
    assert layer is not None
    weight, bias = drawn(channels, shape[1], size, size, seed=2), drawn(channels, seed=3)
    rows, given = drawn(*shape, seed=1).requires_grad_(wanted), (weight, bias)
    found = layer(rows, *given)
    expected = pool(nn.functional.conv2d(rows, *given, padding=padding)).relu()
    assert torch.equal(found, expected)
    of, by = (*given, rows) if wanted else given, drawn(*found.shape, seed=4).detach()
    for one, other in zip(torch.autograd.grad(found, of, by), torch.autograd.grad(expected, of, by), strict=True):
        torch.testing.assert_close(one, other, rtol=1e-12, atol=1e-12)


def twice() -> nn.Module:
    first = nn.Conv2d(1, 3, 2, padding=1), nn.ReLU(), nn.MaxPool2d(2)  # 6 x 8 to 7 x 9 to 3 x 4
    second = nn.Conv2d(3, 5, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2), nn.ReLU()  # to 1 x 2
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(10, 4))


@pytest.mark.release
@pytest.mark.usefixtures("without_machine_code")
def test_clients_end_where_each_would_end_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    made, taken = pooled.pooled, list[bool]()

    def noted(convolution: nn.Module, pool: nn.Module) -> Callable[..., Tensor] | None:
        taken.append((found := made(convolution, pool)) is not None)
        return found

    monkeypatch.setattr("murmur.simulation.backends.batched.layers.pooled", noted)
    clients = [Classes(twice, k, rows, (1, 6, 8), torch.float64) for k, rows in enumerate(SIZES)]
    assert_equal(*both(clients, recipe()))
    assert taken == [True, True]


OTHERS = [
    (nn.Conv2d(2, 3, 3, stride=2), nn.MaxPool2d(2)),
    (nn.Conv2d(2, 3, 3, dilation=2), nn.MaxPool2d(2)),
    (nn.Conv2d(2, 4, 3, groups=2), nn.MaxPool2d(2)),
    (nn.Conv2d(2, 3, 3, padding="same"), nn.MaxPool2d(2)),
    (nn.Conv2d(2, 3, (3, 1)), nn.MaxPool2d(2)),
    (nn.Conv2d(2, 3, 3, bias=False), nn.MaxPool2d(2)),
    (nn.Conv2d(2, 3, 3), nn.MaxPool2d(3, stride=2)),
    (nn.Conv2d(2, 3, 3), nn.MaxPool2d(2, padding=1)),
    (nn.Conv2d(2, 3, 3), nn.MaxPool2d(2, ceil_mode=True)),
    (nn.Conv1d(2, 3, 3), nn.MaxPool1d(2)),
]


@pytest.mark.parametrize(("convolution", "pool"), OTHERS)
def test_other_kinds_are_torchs(convolution: nn.Module, pool: nn.Module) -> None:
    assert pooled.pooled(convolution, pool) is None
