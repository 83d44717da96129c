"""The data, the networks and the loop that Murmur and Flower both run."""

from functools import cache

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

BATCH_SIZE = 32
TEST_BATCH_SIZE = 1000
RATE = 0.05


@cache
def images(file: str, split: str) -> TensorDataset:
    data = np.load(file)
    return TensorDataset(torch.tensor(data[f"x_{split}"])[:, None] / 255, torch.tensor(data[f"y_{split}"]).long())


def network(name: str) -> nn.Module:
    if name == "dense":
        return nn.Sequential(nn.Flatten(), nn.Linear(784, 200), nn.ReLU(), nn.Linear(200, 10))
    convolutions = (nn.Conv2d(1, 32, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(32, 64, 3), nn.ReLU(), nn.MaxPool2d(2))
    return nn.Sequential(*convolutions, nn.Flatten(), nn.Linear(1600, 10))


def train_epoch(model: nn.Module, loader: DataLoader[tuple[torch.Tensor, ...]], optimizer: torch.optim.SGD) -> None:
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()


@torch.no_grad()
def accuracy(model: nn.Module, file: str) -> float:
    test = DataLoader(images(file, "test"), TEST_BATCH_SIZE)
    return torch.cat([model(inputs).argmax(1) == targets for inputs, targets in test]).float().mean().item()
