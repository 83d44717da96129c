"""Which models use one thread in sequential training."""

from collections.abc import Callable

import pytest
import torch
from alike import Classes, recipe
from torch import Tensor, nn

from murmur.simulation import simulate
from murmur.simulation.backends import sequential
from murmur.simulation.backends.batched.small_operations import has_small_operations

pytestmark = pytest.mark.slow


def image(*layers: nn.Module) -> Callable[[], tuple[nn.Module, Tensor]]:
    return lambda: (nn.Sequential(*layers), torch.zeros(10, 1, 28, 28))


@pytest.mark.parametrize(
    ("given", "found"),
    [
        (image(nn.Flatten(), nn.Linear(784, 100)), True),  # 10 x 784 x 100 products: 784,000
        (image(nn.Flatten(), nn.Linear(784, 200)), False),  # twice as many
        (image(nn.Flatten(), nn.Linear(784, 200), nn.Linear(200, 10)), True),  # two operations, of 794,000
        (image(nn.Conv2d(1, 8, 5)), False),  # 10 x 24 x 24 places x 200: 1,152,000
        (image(nn.Conv2d(1, 7, 5)), True),
        (image(nn.Flatten(), nn.Identity()), False),  # no operations with a known size
        (lambda: (nn.LSTM(8, 128, batch_first=True), torch.zeros(10, 80, 8)), True),  # 80 times 10 x 136 x 512
        (lambda: (nn.LSTM(8, 256), torch.zeros(80, 10, 8)), False),  # 80 times 10 x 264 x 1024
    ],
)
def test_small_operations_are_detected_by_their_products(
    given: Callable[[], tuple[nn.Module, Tensor]], found: bool
) -> None:
    assert has_small_operations(*given()) == found


@pytest.mark.release
@pytest.mark.parametrize(("width", "threads"), [(8, 1), (60_000, 2)])
def test_small_operations_are_done_on_one_thread(width: int, threads: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Decided with the first client of the first round, for all clients."""
    monkeypatch.setattr(sequential, "FEW_JOBS", 0)
    seen = list[int]()

    class Seen(Classes):
        def loss(self, output: Tensor, target: Tensor) -> Tensor:
            seen.append(torch.get_num_threads())
            return super().loss(output, target)

    def make() -> nn.Module:
        return nn.Sequential(nn.Linear(12, width), nn.Linear(width, 4))

    before = torch.get_num_threads()
    torch.set_num_threads(2)
    try:
        clients = [Seen(make, k, 8, (12,), torch.float32) for k in range(3)]
        simulate(clients, recipe({"epochs": 1}, metrics=()), backend="sequential")
        assert torch.get_num_threads() == 2
    finally:
        torch.set_num_threads(before)
    assert seen[-3:] == [threads] * 3
