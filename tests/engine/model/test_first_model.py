"""A site's first model leaves unmasked, so it must not hold what the site has loaded or computed."""

from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from murmur import lora
from murmur.engine.model.first_model import create_first_model, is_random
from murmur.engine.model.local_state import load_model
from murmur.engine.task.error_text import public_text
from murmur.protocol.errors import OperatorError


def task(mean_age: float) -> SimpleNamespace:
    def model() -> nn.Module:
        made = nn.Sequential(nn.BatchNorm1d(1), nn.Linear(1, 2))
        made[0].running_mean = torch.tensor([mean_age])
        return made

    return SimpleNamespace(model=model)


def test_a_statistic_of_the_data_stays_at_the_site(tmp_path: Path):
    with pytest.raises(OperatorError, match=r"'0\.running_mean' is not random") as caught:
        create_first_model(task(54.5), 0, tmp_path / "model", random_only=True)
    assert not [*tmp_path.iterdir()]
    assert "create_models = true" in public_text(caught.value)


@pytest.mark.parametrize(("mean_age", "random_only"), [(0.0, True), (54.5, False)])
def test_a_random_or_allowed_model_is_written(tmp_path: Path, mean_age: float, random_only: bool):
    create_first_model(task(mean_age), 0, tmp_path / "model", random_only=random_only)
    assert load_file(tmp_path / "model")["0.running_mean"].item() == mean_age


@pytest.mark.parametrize("mean_age", [0.0, 54.3])
def test_only_a_model_without_fixed_weights_is_random(tmp_path: Path, mean_age: float):
    create_first_model(task(mean_age), 0, tmp_path / "model", random_only=False)
    assert is_random(task(mean_age), 0, tmp_path / "model") == (mean_age == 0)
    assert [path.name for path in tmp_path.iterdir()] == ["model"]


def test_a_missing_value_does_not_pass_as_random(tmp_path: Path):
    with pytest.raises(OperatorError, match="is not random"):
        create_first_model(task(torch.nan), 0, tmp_path / "model", random_only=True)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_loaded_rows_among_random_ones_stay_at_the_site(tmp_path: Path, dtype: torch.dtype):
    def create(loaded: int) -> None:
        def model() -> nn.Module:
            words = nn.Embedding(1000, 16, padding_idx=999, dtype=dtype)
            words.weight.data[:loaded] = torch.linspace(2, 3, 16)
            return words

        create_first_model(SimpleNamespace(model=model), 0, tmp_path / "model", random_only=True)

    create(loaded=0)
    with pytest.raises(OperatorError, match="'weight' is not random"):
        create(loaded=100)


@pytest.mark.parametrize("trained", [False, True])
def test_only_fresh_adapters_count_as_random(trained: bool, tmp_path: Path) -> None:
    class Adapters:
        criterion = nn.MSELoss()

        def model(self) -> nn.Module:
            base = nn.Sequential(nn.Linear(16, 16, bias=False))
            nn.init.eye_(base.get_parameter("0.weight"))
            lora(base, rank=4).get_parameter("0.down.weight").data += trained
            return base

    task: Any = Adapters()
    with pytest.raises(OperatorError, match="is not random") if trained else nullcontext():
        create_first_model(task, 0, tmp_path / "first", random_only=True)
    assert (tmp_path / "first").exists() != trained


def test_a_site_creates_a_model_with_random_features_that_other_sites_can_load(tmp_path: Path) -> None:
    task: Any = SimpleNamespace(model=lambda: nn.Sequential(nn.Linear(8, 8).requires_grad_(False), nn.Linear(8, 8)))
    create_first_model(task, 0, tmp_path / "first", random_only=True)
    assert load_model(task, tmp_path / "first").get_parameter("1.weight").any()
