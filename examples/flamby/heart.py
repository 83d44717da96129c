"""Reproduces FLamby's results for Fed-Heart-Disease. Needs scikit-learn, for FLamby's split."""

from pathlib import Path
from typing import Any

import numpy as np
import torch
from sklearn.model_selection import train_test_split
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from murmur import fedadam, fedavg, fedprox, simulate
from murmur.aggregation.strategies import scaffold

DATA = Path(__file__).parents[1] / "hospitals" / "data"
SITES = ("cleveland", "hungarian", "switzerland", "va")
SEEDS = range(42, 47)
METHODS = {  # with the clients' learning rate
    "FedAvg": (fedavg(), 0.001),
    "FedProx": (fedprox(0.01), 0.001),
    "SCAFFOLD": (scaffold(), 0.001),
    "FedAdam": (fedadam(0.01, beta2=0.999, tau=1e-8, bias_correction=False), 0.01),
}


class Heart:
    """Logistic regression on 13 features, which each site standardizes by its own training data."""

    criterion = nn.BCELoss()

    def __init__(self, site: str, seed: int) -> None:
        rows = np.genfromtxt(DATA / f"processed.{site}.data", delimiter=",")[:, [*range(10), 13]]
        rows = rows[~np.isnan(rows).any(1)]
        x = np.c_[rows[:, [0, 1, 3, 4, 5, 7, 8, 9]], rows[:, [2]] == [2, 3, 4], rows[:, [6]] == [1, 2]]
        y = rows[:, -1:] > 0
        classes = y[:, 0] if min(y.sum(), (~y).sum()) > 2 else None
        shares: dict[str, Any] = {"train_size": 0.66, "test_size": 1 - 0.66}
        train, test = train_test_split(range(len(y)), random_state=43, stratify=classes, **shares)
        x = (x - x[train].mean(0)) / (x[train].std(0, ddof=1) + 1e-9)
        self.seed, self.x, self.y = seed, torch.tensor(x).float(), torch.tensor(y).float()
        self.rows: dict[str, Any] = {"train": train, "test": test}

    def model(self) -> nn.Module:
        torch.manual_seed(self.seed)  # FLamby's initial weights
        return nn.Sequential(nn.Linear(13, 1), nn.Sigmoid())

    def data(self, split: str) -> TensorDataset:
        return TensorDataset(self.x[self.rows[split]], self.y[self.rows[split]])

    def scores(self, output: Tensor, target: Tensor) -> dict[str, tuple[Tensor, int]]:
        return {"accuracy": (((output > 0.5) == target).float().mean(), 1)}  # every site counts once


def accuracy(method: str, seed: int) -> float:
    """The mean of the sites' test accuracies after 15 rounds of 100 steps."""
    strategy, lr = METHODS[method]
    sites, train = {site: Heart(site, seed) for site in SITES}, {"lr": lr, "steps": 100, "batch_size": 4}
    return simulate(sites, strategy=strategy, rounds=15, seed=seed, train=train, progress=False).final["accuracy"]


if __name__ == "__main__":
    for name in METHODS:
        accuracies = [accuracy(name, seed) for seed in SEEDS]
        print(f"{name:9} {np.mean(accuracies):.3f} ± {np.std(accuracies, ddof=1):.3f}", flush=True)  # noqa: T201
