"""A head learns with its task's defaults whatever the scale of its features, and a run that learns nothing says so."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from murmur import simulate
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import parse_recipe
from murmur.tasks.texts import Texts
from murmur.tasks.volumes import Volumes

from .scans import PLAN, volumes, write_table
from .tiny_text import bert

TRAIN = {"optimizer": "AdamW", "lr": 0.1, "batch_size": 64}


class Head:
    """A linear model that starts at zero, on given features."""

    criterion = nn.CrossEntropyLoss()

    def __init__(self, features: Tensor, labels: Tensor) -> None:
        self.features = features
        self.labels = labels

    def model(self) -> nn.Module:
        head = nn.Linear(self.features.shape[1], 2)
        nn.init.zeros_(head.weight)
        nn.init.zeros_(head.bias)
        return head

    def data(self, split: str) -> TensorDataset:
        return TensorDataset(self.features, self.labels)


def logits_after_training(task: Head, **train: Any) -> Tensor:
    weights = simulate({"a": task}, rounds=3, train=TRAIN | train, progress=False).state_dict()
    return task.features @ weights["weight"].T + weights["bias"]


@pytest.mark.parametrize(("scale", "shift"), [(0.01, 0.2), (50.0, -30.0)])
def test_standardized_steps_equal_plain_steps_on_standardized_features(scale: float, shift: float):
    features = torch.randn(40, 5, generator=torch.Generator().manual_seed(0))
    features -= features.mean(0)
    features /= features.square().sum(1).mean().sqrt()
    labels = (features[:, 0] > 0.1).long()

    expected = logits_after_training(Head(features, labels))
    actual = logits_after_training(Head(scale * features + shift, labels), standardize=True)
    torch.testing.assert_close(actual, expected, atol=1e-3, rtol=0)


def test_a_site_whose_features_are_all_equal_takes_steps_of_the_usual_size():
    logits = logits_after_training(Head(torch.full((3, 5), 0.3), torch.tensor([0, 1, 1])), standardize=True)
    assert 0 < logits[0, 1] < 1


def test_standardized_steps_are_refused_for_another_model():
    task = Head(torch.eye(2), torch.arange(2))
    task.model = lambda: nn.Sequential(nn.Linear(2, 2))
    with pytest.raises(OperatorError, match='for built-in tasks with tune = "head"'):
        logits_after_training(task, standardize=True)


def sites_with(folder: Path) -> dict[str, Texts]:
    """Three sites whose texts begin with three windows of 0 or 1. In three of four, it is 1."""
    torch.manual_seed(0)
    options = bert(folder)
    sites = {}
    for site in range(3):
        rows = [
            {
                "text": f"{min(n % 4, 1)} " * 9 + f"{n % 4} {n // 4} {site}",
                "label": "wet" if n % 4 else "hot",
                "split": split,
            }
            for split, numbers in (("train", range(48)), ("test", range(48, 64)))
            for n in numbers
        ]
        sites[f"site{site}"] = Texts(**options, table=write_table(folder / f"{site}.csv", rows))
    return sites


@pytest.mark.release
def test_a_masked_run_without_settings_learns_and_one_that_learns_nothing_says_so(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
):
    sites = sites_with(tmp_path)
    recipe = parse_recipe({"name": "notes", "task": "texts", "rounds": 20})

    history = simulate(sites, recipe, progress=False)
    assert history.recipe.train.standardize and history.final["majority_accuracy"] == pytest.approx(0.75)
    assert history.final["accuracy"] > 0.8 and "most common class" not in caplog.text

    simulate(sites, recipe, rounds=2, train={"optimizer": "SGD", "lr": 1e-9}, progress=False)
    assert "no more accurate than always predicting each site's most common class" in caplog.text


@pytest.mark.release
@pytest.mark.monai
def test_a_segmentation_that_finds_nothing_says_so(tmp_path: Path, caplog: pytest.LogCaptureFixture):
    site = Volumes(**PLAN, folder=str(volumes(tmp_path)))
    history = simulate({"a": site}, rounds=1, train={"lr": 1e-9}, progress=False)
    assert history.final["dice"] < 0.1 and "Dice score is close to 0" in caplog.text

    caplog.clear()
    history = simulate({"a": site}, rounds=2, train={"epochs": 10}, progress=False)
    assert history.final["dice"] > 0.2 and "Dice score" not in caplog.text
