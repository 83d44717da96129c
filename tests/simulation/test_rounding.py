"""The rounding error of a masked sum is judged for each tensor."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from murmur import simulate
from murmur.protocol.recipe import parse_recipe
from murmur.simulation import History

pytestmark = pytest.mark.slow

SLOW_LAYER = {"lr_factors": {"0.*": 1e-5}}  # a rate of 1e-6


class Site:
    criterion = nn.CrossEntropyLoss()

    def __init__(self, number: int, model: Callable[[], nn.Module]) -> None:
        self.model = model
        self.x = torch.randn(40, 6, generator=torch.Generator().manual_seed(number))

    def data(self, split: str) -> TensorDataset:
        return TensorDataset(self.x, self.x[:, :3].argmax(1))


def plain() -> nn.Module:
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))


def normed() -> nn.Module:
    """The gradient of "0.bias" is zero, except for float errors. They move it, because it starts at zero."""
    first = nn.Linear(6, 32)
    nn.init.zeros_(first.bias)
    return nn.Sequential(first, nn.BatchNorm1d(32), nn.Linear(32, 3))


class Sparse(nn.Module):
    """It has a layer that is never used, and a large table of which only one row is."""

    def __init__(self) -> None:
        super().__init__()
        self.head = nn.Linear(6, 3)
        self.unused = nn.Linear(6, 3)
        self.table = nn.Embedding(50_000, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.head(x) + 0.005 * self.table.weight[0]


class Faint(nn.Module):
    """One of its layers hardly affects the output, as the attention of an untrained transformer."""

    def __init__(self) -> None:
        super().__init__()
        self.head = nn.Linear(6, 3)
        self.faint = nn.Linear(6, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.head(x) + 1e-5 * self.faint(x)


def run(model: Callable[[], nn.Module], train: dict[str, Any], *, secure: Any = "ideal", **masks: Any) -> History:
    train = {"lr": 0.1, "batch_size": 8} | train
    recipe = parse_recipe({"name": "t", "task": "t", "rounds": 2, "train": train, "secure": masks})
    return simulate([Site(k, model) for k in range(3)], recipe, strategy={"name": "fedavg"}, secure=secure)


def test_a_slow_layer_is_named_and_a_lower_clip_value_helps(caplog: pytest.LogCaptureFixture) -> None:
    run(plain, SLOW_LAYER)
    warning = caplog.records[-1]
    assert warning.message.startswith("the fixed point is coarse for 0.")
    assert "lower secure.clip_value" in warning.message

    caplog.clear()
    masked = run(plain, SLOW_LAYER, clip_value=0.2)
    assert not caplog.records
    torch.testing.assert_close(masked.state_dict(), run(plain, SLOW_LAYER, secure=False).state_dict())


@pytest.mark.release
def test_the_small_last_rounds_of_a_schedule_cause_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    train = {"optimizer": "AdamW", "lr": 2e-5, "batch_size": 40, "schedule": "cosine"}
    recipe = parse_recipe({"name": "t", "task": "t", "rounds": 20, "train": train})
    simulate([Site(k, plain) for k in range(3)], recipe, secure="ideal")
    assert not caplog.records


@pytest.mark.release
@pytest.mark.parametrize(
    ("model", "train"),
    [
        (normed, {"lr": 1.0, "epochs": 5}),
        (normed, {"optimizer": "Adam", "lr": 1e-4, "optimizer_options": {"eps": 1e-6}}),
        (normed, {"optimizer": "Adam", "lr": 2e-5}),
        (Faint, {}),
        (Sparse, {}),
    ],
    ids=["no gradient", "no gradient with Adam", "float errors that Adam amplifies", "a faint layer", "unused values"],
)
def test_values_without_a_gradient_cause_no_warning(
    model: Callable[[], nn.Module], train: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    run(model, train)
    assert not [record.message for record in caplog.records if "coarse" in record.message]
