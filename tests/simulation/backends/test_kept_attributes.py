"""Which clients can continue in another process."""

from itertools import count
from pathlib import Path
from typing import Any

import pytest
import torch
from keeping_tasks import WarmingUp, WarmingUpLocally, WithLocalHead
from torch import Tensor, nn
from torch.utils.data import Dataset

from murmur.engine.model.files import initial_model
from murmur.engine.task.job import Job
from murmur.protocol.recipes.training import Train
from murmur.simulation.backends.kept_attributes import why_not_movable
from tasks import Line, Normed


class HoldingItsModel(WithLocalHead):
    def __init__(self, seed: int, rows: int) -> None:
        super().__init__(seed, rows)
        self.module = super().model()

    def model(self) -> nn.Module:
        return self.module


class OnlyTesting(Line):
    def data(self, split: str) -> Any:
        return super().data(split) if split == "test" else None


class CountingInItsLoss(Line):
    calls = 0

    def loss(self, output: Tensor, target: Tensor) -> Tensor:
        self.calls += 1
        return super().loss(output, target) * (2 if self.calls > 1000 else 1)


class NoisyRows(Dataset[tuple[Tensor, Tensor]]):
    def __init__(self) -> None:
        self.generator = torch.Generator()

    def __len__(self) -> int:
        return 6

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        return torch.randn(3, generator=self.generator), torch.tensor(float(index))


class Augmenting(Line):
    def data(self, split: str) -> Any:
        return NoisyRows() if split == "train" else None


class Iterating(Line):
    """Its rows drift with an iterator, whose position no snapshot sees."""

    def data(self, split: str) -> Any:
        calls = count()

        class DriftingRows(NoisyRows):
            def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
                return torch.ones(3), torch.tensor(float(next(calls) // 20 + index))

            def __len__(self) -> int:
                return 40

        return DriftingRows() if split == "train" else None


def check(task: Any, folder: Path) -> str:
    initial_model(task, 0, folder / "version")
    job = Job(
        id="job",
        kind="train",
        model=folder / "version",
        update=folder / "update",
        train=Train(),
        mu=0.0,
        metrics=(),
        seed=0,
        round=1,
        client="site-0",
    )
    return why_not_movable(task, job)


@pytest.mark.parametrize("kind", [Line, Normed, WithLocalHead, WarmingUpLocally, OnlyTesting])
def test_a_client_whose_state_is_in_its_file_can_move(kind: type[Line], tmp_path: Path) -> None:
    assert check(kind(0, 6), tmp_path) == ""


@pytest.mark.parametrize(
    ("kind", "reason"),
    [
        (WarmingUp, "training changes an attribute of its model"),
        (CountingInItsLoss, "training changes an attribute of its task or its loss"),
        (Augmenting, "training changes an attribute of its data set"),
        (Iterating, "the same training gives another update when it is repeated"),
    ],
)
def test_state_in_memory_is_found(kind: type[Line], reason: str, tmp_path: Path) -> None:
    assert check(kind(0, 6), tmp_path) == reason


def test_the_check_leaves_a_model_that_the_task_holds_unchanged(tmp_path: Path) -> None:
    task = HoldingItsModel(0, 6)
    before = {name: tensor.clone() for name, tensor in task.module.state_dict().items()}
    assert check(task, tmp_path) == ""
    torch.testing.assert_close(task.module.state_dict(), before, rtol=0, atol=0)
