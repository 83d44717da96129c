"""With fp16, an overflow costs one step, and the next round starts with the right loss scale."""

import copy
import math
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from murmur.engine.model.files import initial_model, map_tensors
from murmur.engine.task.job import Job
from murmur.engine.training.loop import run_job
from murmur.protocol.methods import Algorithm
from murmur.protocol.recipes.training import Train
from murmur.protocol.tensors import read_layout
from murmur.simulation import simulate

pytestmark = pytest.mark.slow


class Unscaled:
    """A batch of 8 rows with such large features that fp16 overflows with torch's initial loss scale."""

    def __init__(self, seed: int = 0, size: float = 50.0, labels: int = 3) -> None:
        generator = torch.Generator().manual_seed(seed)
        self.inputs = torch.randn(8, 6, generator=generator) * size
        self.net = nn.Linear(6, labels)
        with torch.no_grad():
            self.net.weight.copy_(torch.randn(labels, 6, generator=torch.Generator().manual_seed(9)))
            self.net.bias.zero_()

    def model(self) -> nn.Linear:
        return copy.deepcopy(self.net)

    def data(self, split: str) -> TensorDataset:
        return TensorDataset(self.inputs, self.inputs[:, :3].argmin(1))

    def loss(self, output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        return nn.functional.cross_entropy(output.float(), target, reduction="sum")


def job_of(task: Unscaled, folder: Path, *, algorithm: Algorithm = "plain", batch_size: int = 8) -> Job:
    initial_model(task, 0, folder / "model")
    train = Train(lr=1e-3, batch_size=batch_size, precision="fp16")
    return Job(id="job", kind="train", model=folder / "model", update=folder / "update", train=train, mu=0.0,
               metrics=("loss",), seed=1, round=1, client="north", algorithm=algorithm)  # fmt: skip


def scale_by_hand(task: Unscaled) -> float:
    """The scale with which torch takes its first step."""
    net, scaler = task.model(), torch.amp.GradScaler("cpu")
    optimizer, before = torch.optim.SGD(net.parameters(), lr=1e-3), net.weight.detach().clone()
    while torch.equal(before, net.weight):
        with torch.autocast("cpu", torch.float16):
            output = net(task.inputs)
        optimizer.zero_grad()
        scaler.scale(task.loss(output, task.data("train").tensors[1]) / 8).backward()
        scaler.step(optimizer)
        scaler.update()
    return scaler.get_scale()


def test_rounds_of_one_step_find_the_loss_scale_in_the_first_round(tmp_path: Path) -> None:
    task, own, steps = Unscaled(), None, []
    job = job_of(task, tmp_path)
    for n in range(1, 4):
        result = run_job(task, replace(job, round=n, own=own))
        own = job.own_after.rename(tmp_path / f"own-{n}")
        steps.append(result.steps)
    assert steps == [1, 1, 1] and own is not None
    expected = scale_by_hand(task)
    assert float(map_tensors(own, read_layout(own))["scaler/scale"]) == expected < 65536


def test_an_evaluation_that_overflows_fp16_is_measured_in_fp32(tmp_path: Path) -> None:
    task = Unscaled(size=1e5)  # fp16 ends at 65,504
    job = job_of(task, tmp_path)
    expected = task.loss(task.model()(task.inputs), task.data("test").tensors[1]).item()
    total, count = run_job(task, job).metrics["loss"]
    assert (total, count) == (pytest.approx(expected), 8)


def test_the_loss_of_a_step_that_overflowed_is_not_reported(tmp_path: Path) -> None:
    task = Unscaled()
    task.inputs[:4] *= 1e5  # every batch that has one of these rows overflows in the forward pass
    result = run_job(task, job_of(task, tmp_path, batch_size=1))
    total, count = result.metrics["train_loss"]
    assert math.isfinite(total) and count == 4


@pytest.mark.release
def test_a_loss_scale_never_ends_at_zero(tmp_path: Path) -> None:
    task = Unscaled(size=1e6)  # no scale fits: each step halves it
    job, own = job_of(task, tmp_path), None
    for n in range(50):
        run_job(task, replace(job, round=n + 1, own=own, train=job.train.model_copy(update={"epochs": 4})))
        own = job.own_after.rename(tmp_path / f"own-{n}")
    assert own is not None
    assert float(map_tensors(own, read_layout(own))["scaler/scale"]) == 2.0**-24


@pytest.mark.matrix(at_most=2)
@pytest.mark.parametrize("strategy", ["fedavg", "scaffold", "fednova"])
@pytest.mark.parametrize("backend", ["sequential", "processes"])
def test_simulated_rounds_of_one_step_learn_in_fp16(
    backend: Any, strategy: str, caplog: pytest.LogCaptureFixture
) -> None:
    import murmur.aggregation.strategies as strategies

    tasks = [Unscaled(seed) for seed in range(3)]
    train = {"lr": 1e-3, "batch_size": 8, "precision": "fp16"}
    history = simulate(
        tasks, rounds=4, train=train, strategy=getattr(strategies, strategy)(), backend=backend, workers=2
    )
    assert history.final["loss"] < 0.9 * history.versions[0]["loss"]
    assert all(r.moved for r in history.rounds) and "no weight changed" not in caplog.text


def test_a_round_in_which_no_client_took_a_step_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    tasks = [Unscaled(seed, size=1e6) for seed in range(2)]  # no scale fits
    history = simulate(tasks, rounds=2, train={"lr": 1e-3, "batch_size": 8, "precision": "fp16"})
    assert [r.moved for r in history.rounds] == [False, False]
    said = [vars(r)["round"] for r in caplog.records if r.message.startswith("no weight changed: fp16 overflowed")]
    assert said == [1, 2]
