"""A user's annotations may name what only type checkers import."""

from pathlib import Path

import pytest

from ..command import murmur

TASK = """
from typing import TYPE_CHECKING

import torch
from torch import nn
from torch.utils.data import TensorDataset

if TYPE_CHECKING:
    from pathlib import Path
    from torch import Tensor
    from torch.optim import Optimizer

class Network(nn.Linear):
    def forward(self, inputs: Tensor) -> Tensor:
        return super().forward(inputs)

class Signs:
    def __init__(self, data: Path | None = None): ...

    def model(self):
        return Network(4, 2)

    def criterion(self, output: Tensor, target: Tensor) -> Tensor:
        return nn.functional.cross_entropy(output, target)

    def optimizer(self, model) -> Optimizer:
        return torch.optim.Adam(model.parameters())

    def collate(self, items: list[Tensor]) -> Tensor:
        return torch.utils.data.default_collate(items)

    def data(self, split):
        inputs = torch.randn(64, 4)
        return TensorDataset(inputs, (inputs.sum(1) > 0).long())
"""


@pytest.mark.slow
def test_such_a_task_trains(tmp_path: Path) -> None:
    (tmp_path / "signs.py").write_text(TASK)
    done = murmur("simulate", f"{tmp_path}/signs.py:Signs", "--clients", "2", "--rounds", "1", "--no-store")
    assert done.code == 0, done.err
