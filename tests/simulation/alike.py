"""Clients for comparing vectorized with sequential training."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

from murmur.protocol.recipe import Recipe
from murmur.simulation import History, simulate
from tests.recipes import fedavg_recipe

SIZES = 12, 5, 8, 1, 11, 7  # with batches of 4: short batches, and clients with one, two and three steps per epoch


class Classes:
    """Four random classes from 12 numbers, or from 3 × 4 images."""

    def __init__(
        self, make: Callable[[], nn.Module], number: int, rows: int, shape: tuple[int, ...], dtype: torch.dtype
    ) -> None:
        generator = torch.Generator().manual_seed(number)
        self._make, self._dtype = make, dtype
        self._x = torch.randn(rows, *shape, generator=generator, dtype=torch.float64).to(dtype)
        self._y = torch.randint(4, (rows,), generator=generator)

    def model(self) -> nn.Module:
        return self._make().to(self._dtype)

    def data(self, split: str) -> Dataset[Any] | None:
        return TensorDataset(self._x, self._y)

    def loss(self, output: Tensor, target: Tensor) -> Tensor:
        return nn.functional.cross_entropy(output, target, reduction="sum")

    def metrics(self, output: Tensor, target: Tensor) -> dict[str, Any]:
        return {"accuracy": ((output.argmax(1) == target).sum(), len(target)), "unasked": (1.0, 1)}


TRAININGS: dict[str, dict[str, Any]] = {
    "sgd": {},
    "momentum": {"optimizer_options": {"momentum": 0.9}},
    "dampening": {"optimizer_options": {"momentum": 0.5, "dampening": 0.3, "weight_decay": 0.1}},
    "nesterov": {"optimizer_options": {"momentum": 0.9, "nesterov": True, "weight_decay": 0.1}},
    "decay": {"optimizer_options": {"weight_decay": 0.2}},
    "clipped": {"clip_norm": 0.5},
    "pieces": {"micro_batch": 3},
    "adam": {"optimizer": "Adam", "lr": 0.01, "optimizer_options": {"weight_decay": 0.1}},
    "adamw": {"optimizer": "AdamW", "lr": 0.01, "clip_norm": 1.0},
    "rmsprop": {"optimizer": "RMSprop", "lr": 0.01, "optimizer_options": {"momentum": 0.5}},
}


def recipe(train: dict[str, Any] | None = None, **values: Any) -> Recipe:
    plain: dict[str, Any] = {"name": "test", "task": "test", "rounds": 2, "secure": {"on": False}}
    plain["metrics"] = ["loss", "accuracy"]
    plain["cohort"] = {"size": 5, "min": 1}
    settings: dict[str, Any] = {"epochs": 2, "batch_size": 4, "lr": 0.1}
    return fedavg_recipe(plain | {"train": settings | (train or {})} | values)


def both(clients: Any, settled: Recipe, **how: Any) -> tuple[History, History]:
    together = simulate(clients, settled, backend="vectorized", **how)
    alone = simulate(clients, settled, backend="sequential", **how)
    assert (together.backend, alone.backend) == ("vectorized", "sequential")
    return together, alone


def assert_equal(together: History, alone: History, near: float = 1e-11) -> None:
    models = together.state_dict(), alone.state_dict()
    assert models[0].keys() == models[1].keys()
    for name, tensor in models[1].items():
        assert tensor.dtype == models[0][name].dtype
        assert float((models[0][name] - tensor).abs().max()) <= near, name
    for a, b in zip(together.rounds, alone.rounds, strict=True):
        assert a.cohort == b.cohort
        assert a.train_loss == pytest.approx(b.train_loss, rel=1e-5)
        assert a.measured.keys() == b.measured.keys()
        for name, (total, count) in b.measured.items():
            assert a.measured[name] == (pytest.approx(total, rel=1e-5, abs=1e-6), count)
    assert together.final == pytest.approx(alone.final, rel=1e-5)
