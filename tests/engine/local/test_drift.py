"""A run of `auto` says if the shared model fits most sites much worse than their own training does."""

import pytest
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import TensorDataset

from murmur import simulate
from murmur.protocol.recipes.auto import DRIFT_WARNING
from tests.auto import SIZES, Line

SETTINGS = {"strategy": {"name": "auto"}, "rounds": 8, "train": {"batch_size": 2, "lr": 0.5, "optimizer": "Adam"}}


class Contradicting(Line):
    """All sites have the same input, and each has another target."""

    def data(self, split: str):
        examples = super().data(split)
        examples.tensors[0].fill_(1)
        return examples


class Noisy(Line):
    """The targets vary within each site, so its own training gains little."""

    def data(self, split: str):
        examples = super().data(split)
        examples.tensors[1].copy_(torch.tensor([[-1.0], [1.0]]).repeat(SIZES[self.site] // 2, 1))
        return examples


@pytest.mark.parametrize(("task", "warnings"), [(Contradicting, 1), (Noisy, 0)])
def test_only_sites_that_drift_apart_cause_a_warning(task: type[Line], warnings: int, caplog):
    history = simulate({f"site-{site}": task(site) for site in range(len(SIZES))}, secure=True, **SETTINGS)
    assert caplog.text.count(DRIFT_WARNING) == warnings
    assert not any("drifting_sites" in version for version in history.versions)


class TwoClasses:
    """Each of five sites has two of the ten digits."""

    criterion = nn.CrossEntropyLoss()

    def __init__(self, site: int) -> None:
        self.site = site

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(64, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 10))

    def metrics(self, output: torch.Tensor, labels: torch.Tensor):
        return {"accuracy": ((output.argmax(1) == labels).sum(), len(labels))}

    def data(self, split: str) -> TensorDataset:
        images, labels = map(torch.tensor, load_digits(return_X_y=True))
        rows = (labels // 2 == self.site) & ((torch.arange(len(labels)) % 4 == 0) == (split == "test"))
        return TensorDataset(images[rows].float() / 16, labels[rows])


@pytest.mark.release
def test_more_epochs_help_sites_that_drift(caplog):
    def accuracy(epochs: int) -> float:
        train = {"batch_size": 32, "lr": 0.005, "optimizer": "Adam", "keep_optimizer": True}
        sites = {f"site-{site}": TwoClasses(site) for site in range(5)}
        return simulate(sites, strategy={"name": "auto"}, rounds=epochs, train=train, seed=0).final["accuracy"]

    first = accuracy(8)
    assert DRIFT_WARNING in caplog.text
    assert accuracy(32) > max(first + 0.05, 0.9)
