"""A masked run equals the plain one, however large its updates are."""

from pathlib import Path
from typing import Any

import pytest
import torch
from stored_runs import cut_in, recipe
from torch import nn
from torch.utils.data import TensorDataset

import tasks
from murmur import Script, simulate
from murmur.protocol.messages import Kind
from murmur.protocol.recipe import parse_recipe
from murmur.simulation import History
from murmur.simulation.backends.base import CohortJob
from murmur.simulation.cohort_runner import CohortRunner
from tests.scripts import write

pytestmark = pytest.mark.slow

SCRIPT = """\
import sys
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
import murmur

torch.manual_seed(int(sys.argv[1]))
inputs = torch.randn(40, 3)
loader = DataLoader(TensorDataset(inputs, 3400 + 300 * inputs[:, :1]), batch_size=10, shuffle=True)
torch.manual_seed(0)
model = nn.Linear(3, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.5)
for epoch in murmur.epochs(range(3), model, loader):
    for batch, grams in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(batch), grams).backward()
        optimizer.step()
"""


class Births:
    """Targets in grams."""

    criterion = nn.MSELoss()

    def __init__(self, number: int) -> None:
        self.inputs = torch.randn(40, 3, generator=torch.Generator().manual_seed(number))
        self.grams = 3400 + 200 * number + 300 * self.inputs[:, :1]

    def model(self) -> nn.Module:
        return nn.Linear(3, 1)

    def data(self, split: str) -> TensorDataset:
        return TensorDataset(self.inputs, self.grams)


class Moments(nn.Module):
    """It keeps the last second moments of its inputs, which are too many for the auxiliary block."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("moments", torch.zeros(3, 3))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        self.moments.copy_(inputs.T @ inputs)
        return inputs


class UnscaledInputs(Births):
    """Buffers of 1e10 beside weights that move by 0.01."""

    def model(self) -> nn.Module:
        return nn.Sequential(Moments(), nn.BatchNorm1d(3), nn.Linear(3, 1))

    def data(self, split: str) -> TensorDataset:
        return TensorDataset(1e5 * self.inputs, self.inputs[:, :1])


def assert_equal(masked: History, plain: History) -> None:
    for name, expected in plain.state_dict().items():
        difference = (masked.state_dict()[name] - expected).abs().max()
        assert difference <= 1e-6 + 1e-5 * expected.abs().max(), name


@pytest.mark.parametrize(
    ("task", "strategy", "optimizer"),
    [
        (Births, "fedavg", "SGD"),
        (Births, "scaffold", "SGD"),
        (Births, "auto", "SGD"),
        (Births, "auto", "Adam"),
        (UnscaledInputs, "fedavg", "SGD"),
    ],
)
def test_a_task_ends_with_the_plain_model(task: type[Births], strategy: str, optimizer: str) -> None:
    train = {"optimizer": optimizer, "lr": 0.02, "batch_size": 10}
    settings: dict[str, Any] = {"strategy": {"name": strategy}, "train": train, "rounds": 6, "progress": False}
    sites = [task(number) for number in range(3)]
    assert_equal(simulate(sites, secure="real", **settings), simulate(sites, secure=False, **settings))


@pytest.mark.parametrize(("kept_bytes", "trains_again"), [(1 << 30, False), (0, True)])
def test_only_a_large_cohort_trains_again_and_its_ledger_counts_one_training(
    kept_bytes: int, trains_again: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("murmur.simulation.kept_results.MAX_KEPT_BYTES", kept_bytes)
    runners: list[CohortRunner] = []
    run_clients = CohortRunner._run_clients

    def record(runner: CohortRunner, job: CohortJob, *arguments: Any) -> Any:
        if job.assignment.kind is Kind.TRAIN:
            runners.append(runner)
        return run_clients(runner, job, *arguments)

    monkeypatch.setattr(CohortRunner, "_run_clients", record)
    settings = {"train": {"lr": 10, "batch_size": 10}, "dp": {"mode": "local", "noise_multiplier": 0.5}}
    private = parse_recipe({"name": "a", "task": "a", "rounds": 1, **settings})
    simulate([Births(number) for number in range(3)], private, secure="ideal", progress=False)
    assert (len(runners) > 1) == trains_again
    assert [len(events) for events in runners[0].spent.values()] == [1, 1, 1]


def test_wider_ranges_continue_after_resuming(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    narrow = recipe(secure={"on": True, "clip_value": 1e-4})
    run = cut_in(3, tmp_path, monkeypatch, tasks.lines(), narrow, secure="ideal")
    again = simulate(tasks.lines(), store=tmp_path, resume=run)
    assert again.model.read_bytes() == simulate(tasks.lines(), narrow, secure="ideal").model.read_bytes()


@pytest.mark.release
@pytest.mark.parametrize("strategy", ["fedavg", "auto"])
def test_a_script_ends_as_with_a_range_that_always_fits(tmp_path: Path, strategy: str) -> None:
    """Without masks, a script's batches have another order."""
    sites = {f"site-{number}": Script(write(tmp_path, SCRIPT), [number]) for number in range(3)}
    narrow, wide = (
        simulate(
            sites,
            parse_recipe({"name": "a", "task": "a", "strategy": {"name": strategy}, "secure": secure}),
            secure="real",
            progress=False,
        )
        for secure in ({}, {"clip_value": 10_000})
    )
    assert_equal(narrow, wide)
