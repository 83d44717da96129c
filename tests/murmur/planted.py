"""A federation with a known best learning rate: with rate r, each round leaves (1 - r)^2 of the loss 4.5.

Every row is x = 1, y = 3, a round is one step on all rows, and the model is one weight that starts at 0. So the
weight's distance from 3 is multiplied by 1 - r, and the loss is 0.5 * 9 * (1 - r)^(2 rounds). With rate 1 it converges
in one round.
"""

import itertools
import os
import signal
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

RATES = [0.01, 0.03, 0.1, 0.3, 1.0, 1.5, 1.9, 2.5]
BASE = {
    "name": "planted",
    "task": "planted",
    "rounds": 4,
    "metrics": ["loss"],
    "strategy": {"name": "fedavg"},
    "train": {"batch_size": 4, "epochs": 1},
    "secure": {"on": False},
}
STEPS = itertools.count(1)  # over all runs of this process; a simulation would set back a counter of the task


def loss_of(rate: float, rounds: int) -> float:
    return 4.5 * (1 - rate) ** (2 * rounds)


class Planted:
    def __init__(self, killed_at: int = 0) -> None:
        self.killed_at = killed_at

    def model(self) -> nn.Module:
        net = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(net.weight)
        return nn.Sequential(net, nn.Flatten(0))

    def data(self, split: str) -> TensorDataset:
        return TensorDataset(torch.ones(4, 1), torch.full((4,), 3.0))

    def loss(self, output: Tensor, target: Tensor) -> Tensor:
        is_due = self.killed_at and torch.is_grad_enabled() and next(STEPS) == self.killed_at
        if is_due and not (mark := Path(os.environ["MURMUR_TEST_MARK"])).exists():
            mark.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return 0.5 * ((output - target) ** 2).sum()


def federation(killed_at: int = 0) -> list[Planted]:
    return [Planted(killed_at), Planted(), Planted()]
