"""Every backend uses the round's settings in the assignment, not the recipe's."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from alike import SIZES, Classes, recipe
from torch import nn

from murmur.engine.model.files import initial_model
from murmur.protocol.messages import Assignment, Kind
from murmur.simulation.backends.auto import make_trainer
from murmur.simulation.backends.base import CohortJob
from murmur.simulation.federation import Federation

pytestmark = pytest.mark.slow

ROUNDS: list[dict[str, Any]] = [{}, {"lr": 0.02}, {"epochs": 1}, {"lr": 0.05, "batch_size": 3}]


def mlp() -> nn.Module:
    return nn.Sequential(nn.Linear(12, 30), nn.ReLU(), nn.Linear(30, 30), nn.ReLU(), nn.Linear(30, 4))


def convolved() -> nn.Module:
    return nn.Sequential(nn.Conv2d(1, 4, 3, padding=1), nn.ReLU(), nn.Flatten(), nn.Linear(48, 4))


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("backend", ["vectorized", "processes"])
@pytest.mark.parametrize(
    ("make", "shape"), [(mlp, (12,)), pytest.param(convolved, (1, 3, 4), marks=pytest.mark.release)], ids=["mlp", "cnn"]
)
def test_a_rounds_settings_replace_the_recipes(
    tmp_path: Path, backend: Any, make: Callable[[], nn.Module], shape: tuple[int, ...]
) -> None:
    clients = Federation([Classes(make, i, n, shape, torch.float32) for i, n in enumerate(SIZES)])
    settled = recipe()
    version = tmp_path / "version"
    layout = initial_model(clients.task(clients.ids[0]), 0, version)
    means: dict[str, list[dict[str, Any]]] = {}
    for name in (backend, "sequential"):
        folder = tmp_path / name
        folder.mkdir()
        one = make_trainer(name, clients, settled, layout, folder, workers=2)
        means[name] = []
        for changes in ROUNDS:
            train = settled.train.model_copy(update=changes)
            told = Assignment(
                id="s.1.1", fence=1, run="s", round=1, attempt=1, kind=Kind.TRAIN, model="0" * 64, secure=None,
                model_bytes=layout.file_bytes, **settled.model_copy(update={"train": train}).assignment_fields,
            )  # fmt: skip
            means[name].append(one.mean(CohortJob(assignment=told, cohort=clients.ids, version=version)).tensors)
        assert one.name == name
        one.close()
    for found, expected in zip(means[backend], means["sequential"], strict=True):
        for name, values in expected.items():
            assert found[name] == pytest.approx(values, abs=2e-6), name
    assert float(abs(means["sequential"][0]["0.weight"] - means["sequential"][1]["0.weight"]).max()) > 1e-3
