"""A task with BatchNorm whose training waits while a file exists, so that a test decides when a site is slow."""

import time
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset


class Held:
    """Each client has other rows and another number of them, but no more than a batch."""

    def __init__(self, client: int = 0, hold: str = "") -> None:
        generator = torch.Generator().manual_seed(client)
        self.inputs = torch.randn(16 + 8 * client, 4, generator=generator) + client
        self.targets = self.inputs.roll(client, 1)
        self.hold = hold

    def model(self) -> nn.Module:
        return nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 4))

    def data(self, split: str) -> Dataset | None:
        return TensorDataset(self.inputs, self.targets) if split == "train" else None

    def loss(self, output: Tensor, target: Tensor) -> Tensor:
        while self.hold and Path(self.hold).exists():
            time.sleep(0.02)
        return (output - target).square().sum()
