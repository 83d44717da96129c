"""A NaN in a loss, a metric or an update names its client, in every backend."""

import math
from pathlib import Path
from typing import Any

import pytest
import torch
from stored_runs import stored_as
from torch import Tensor
from torch.utils.data import TensorDataset
from typer import Exit

import tasks
from murmur.commands.output import exit_on_error
from murmur.protocol.errors import MurmurError
from murmur.simulation import CentralTest, simulate
from murmur.simulation.run_store import RunStore

pytestmark = pytest.mark.slow

MARK = 123.0  # a target that gives an infinite training loss with a finite gradient
ADVICE = {
    "train": "training ended in NaN or infinity",
    "train loss": "the loss is NaN or infinite ('train_loss')",
    "test": "the loss is NaN or infinite ('loss')",
    "metric": "check the task's metrics",
}
WAYS: dict[str, dict[str, Any]] = {
    "auto": {},
    "vectorized": {"backend": "vectorized"},
    "sequential": {"backend": "sequential"},
    "files": {"backend": "sequential", "train": {"warmup": 0.5}},
    "median": {"strategy": {"combine": "median"}},
    "masked": {"secure": "ideal"},
    "processes": {"backend": "processes", "workers": 2},
}


class Faulty(tasks.Line):
    def __init__(self, seed: int, fault: str) -> None:
        super().__init__(seed, 6)
        self.fault = fault

    def data(self, split: str) -> TensorDataset:
        x, y = (tensor.clone() for tensor in super().data(split).tensors)
        if self.fault == split:
            x[0, 0] = math.nan
        if self.fault == "train loss" and split == "train":
            y[0] = MARK
        return TensorDataset(x, y)

    def loss(self, output: Tensor, target: Tensor) -> Tensor:
        return super().loss(output, target) + torch.where(target == MARK, math.inf, 0.0).sum()

    def metrics(self, output: Tensor, target: Tensor) -> dict[str, Any]:
        error = math.nan if self.fault == "metric" else (output - target).abs().sum()
        return {"error": (error, len(target))}


def sites(fault: str) -> dict[str, Faulty]:
    return {f"site-{k}": Faulty(k, fault if k == 2 else "") for k in range(4)}


@pytest.mark.matrix(at_most=2)
@pytest.mark.parametrize("fault", ADVICE)
@pytest.mark.parametrize("way", WAYS)
def test_a_value_that_is_not_finite_names_its_client(way: str, fault: str) -> None:
    with pytest.raises(MurmurError) as caught:
        simulate(sites(fault), rounds=1, **WAYS[way])
    assert ADVICE[fault] in caught.value.detail
    (note,) = caught.value.__notes__
    assert note.endswith(" site-2")


def test_a_central_test_names_its_task() -> None:
    with pytest.raises(MurmurError, match="the loss is NaN") as caught:
        simulate(sites(""), rounds=1, test=CentralTest(task=Faulty(0, "test")))
    assert caught.value.__notes__ == ["on the test data of the test task"]


def test_commands_and_stored_runs_show_the_client(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    store = RunStore(tmp_path)
    with pytest.raises(Exit), exit_on_error():
        simulate(sites("train"), rounds=1, store=store)
    store.close()
    assert "in round 1 at site-2" in capsys.readouterr().err
    assert stored_as(tmp_path, store.id).run.reason.endswith("; in round 1 at site-2")
