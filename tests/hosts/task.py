"""A task that reads its site's file. While a file "hold" exists, its training waits, and creates "held"."""

import time
from pathlib import Path

import numpy as np
import torch


class Line:
    def __init__(self, file: str = "rows.txt") -> None:
        self.file = file

    def model(self):
        return torch.nn.Linear(3, 1)

    def data(self, split):
        rows = torch.from_numpy(np.loadtxt(self.file, dtype=np.float32))
        return torch.utils.data.TensorDataset(rows[:, :3], rows[:, 3:]) if split == "train" else None

    def loss(self, output, target):
        while Path("hold").exists():
            Path("held").touch()
            time.sleep(0.05)
        return (output - target).square().sum()
