"""Steps, BatchNorm and separate updates, each trained by torch and by compiled code, against sequential training."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from alike import Classes, assert_equal, both, recipe
from torch import Tensor, nn
from torch.utils.data import Dataset, Subset, TensorDataset

from murmur.aggregation.strategies import median
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.privacy import Dp
from murmur.simulation import interrupted_history, simulate
from murmur.simulation.backends.batched import backend, compiled
from murmur.simulation.backends.batched.compiled import Compiled
from murmur.simulation.backends.batched.group_trainer import GroupTrainer

pytestmark = pytest.mark.release

SIZES = 13, 5, 8, 2, 11, 9  # with batches of 4, three clients have a single last example
MOMENTUM = {"optimizer_options": {"momentum": 0.9, "weight_decay": 0.1}}


def dense() -> nn.Module:
    return nn.Sequential(nn.Linear(12, 30), nn.ReLU(), nn.Linear(30, 40), nn.ReLU(), nn.Linear(40, 4))


def normed() -> nn.Module:
    return nn.Sequential(nn.Linear(12, 9), nn.BatchNorm1d(9, eps=0.01, momentum=0.3), nn.ReLU(), nn.Linear(9, 4))


def clients(model: Callable[[], nn.Module], sizes: tuple[int, ...] = SIZES, kind: Any = Classes) -> list[Any]:
    return [kind(model, k, rows, (12,), torch.float64) for k, rows in enumerate(sizes)]


@pytest.fixture(params=["torch", "compiled", "compiled low-rank"])
def way(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave only one way to train clients together."""
    if request.param == "torch":
        request.getfixturevalue("without_machine_code")
        return
    pytest.importorskip("numba")
    monkeypatch.delattr(GroupTrainer, "sum")
    monkeypatch.delattr(GroupTrainer, "each")
    monkeypatch.setattr(compiled, "prefers_low_rank", lambda *_: "low-rank" in request.param)


BATCHES: dict[str, dict[str, Any]] = {
    "less than an epoch": {"epochs": 1, "steps": 2},
    "several epochs": {"epochs": 1, "steps": 7},
    "dropped": {"drop_last": True},
    "dropped, by steps": {"epochs": 1, "steps": 3, "drop_last": True},
    "merged": MOMENTUM,
}


@pytest.mark.usefixtures("way")
@pytest.mark.parametrize("batches", BATCHES)
@pytest.mark.parametrize("model", [dense, normed])
def test_clients_read_the_batches_that_they_would_read_alone(model: Any, batches: str) -> None:
    assert_equal(*both(clients(model), recipe(BATCHES[batches])))


class Part(Classes):
    def data(self, split: str) -> Dataset[Any]:
        return Subset(TensorDataset(self._x, self._y), [*range(len(self._x))][::-1][:10])


@pytest.mark.usefixtures("way")
def test_steps_read_a_part_of_a_subset() -> None:
    assert_equal(*both(clients(dense, kind=Part), recipe(BATCHES["less than an epoch"])))


class Residual(nn.Module):
    """It uses one BatchNorm twice, and has one without weights."""

    def __init__(self) -> None:
        super().__init__()
        self.convolution = nn.Conv1d(3, 3, 3, padding=1)
        self.norm = nn.BatchNorm1d(3)
        self.bare_norm = nn.BatchNorm1d(12, affine=False)
        self.outer = nn.Linear(12, 4)

    def forward(self, x: Tensor) -> Tensor:
        x = self.norm(x.unflatten(1, (3, 4)))
        x = x + self.norm(self.convolution(x)).tanh()
        return self.outer(self.bare_norm(x.flatten(1)))


def test_batch_norm_works_in_any_model() -> None:
    assert_equal(*both(clients(Residual), recipe({"optimizer": "Adam", "optimizer_options": {"eps": 0.1}})), near=1e-9)


def test_a_client_with_one_example_is_told_that_batch_norm_needs_two() -> None:
    with pytest.raises(OperatorError, match="BatchNorm needs two examples at a time to train"):
        simulate(clients(normed, (8, 8, 1)), recipe(), cohort=0)


@pytest.mark.usefixtures("way")
@pytest.mark.parametrize("name", ["scaffold", "fednova"])
@pytest.mark.parametrize(("model", "train"), [(dense, {}), (normed, MOMENTUM)], ids=["plain", "BatchNorm, momentum"])
def test_scaffold_and_fednova_end_as_in_sequential_training(name: str, model: Any, train: dict[str, Any]) -> None:
    assert_equal(*both(clients(model), recipe(train, rounds=3), strategy={"name": name}))


SEPARATE: dict[str, tuple[dict[str, Any], float]] = {
    "masks": ({"secure": "ideal"}, 1e-6),  # a difference in the last bits may round to another integer
    "median": ({"strategy": median()}, 1e-11),
    "bf16": ({"train": {"wire": "bf16"}}, 1e-6),
}


@pytest.mark.usefixtures("way")
@pytest.mark.parametrize("case", SEPARATE)
def test_separate_updates_are_those_of_sequential_training(case: str) -> None:
    how, near = SEPARATE[case]
    assert_equal(*both(clients(normed), recipe(MOMENTUM), **how), near=near)


ON_A_GPU: dict[str, tuple[Any, dict[str, Any], dict[str, Any]]] = {
    "steps": (dense, BATCHES["less than an epoch"], {}),
    "dropped": (dense, BATCHES["dropped, by steps"], {}),
    "BatchNorm": (normed, MOMENTUM, {}),
    "SCAFFOLD": (normed, MOMENTUM, {"strategy": {"name": "scaffold"}}),
    "FedNova": (dense, {}, {"strategy": {"name": "fednova"}}),
    "masks": (normed, {}, {"secure": "ideal", "by_client": True}),
}


@pytest.mark.gpu
@pytest.mark.parametrize("case", ON_A_GPU)
def test_a_gpu_trains_clients_together_as_it_would_one_after_the_other(case: str) -> None:
    model, train, how = ON_A_GPU[case]
    assert_equal(*both(clients(model), recipe(train), **how), near=1e-6)


def test_each_client_is_clipped_for_differential_privacy() -> None:
    dp = Dp(mode="central", clip_norm=0.05, noise_multiplier=1e-9)
    assert_equal(*both(clients(dense), recipe(strategy={"weighting": "uniform"}), dp=dp), near=1e-6)


def test_each_client_has_its_own_metrics() -> None:
    together, alone = both(clients(normed), recipe(), by_client=True)
    assert len(together.by_client) == len(SIZES)
    for client, metrics in alone.by_client.items():
        assert together.by_client[client] == pytest.approx(metrics)


def test_few_clients_with_separate_updates_run_as_at_real_sites() -> None:
    assert simulate(clients(dense, (4,) * 8), recipe(), secure="ideal").backend == "sequential"
    assert simulate(clients(dense, (4,) * 9), recipe(), secure="ideal").backend == "vectorized"
    assert simulate(clients(dense, (4,) * 8), recipe(), by_client=True).backend == "vectorized"


def test_real_masks_give_the_model_of_ideal_ones() -> None:
    real, ideal = (simulate(clients(dense), recipe(), secure=mode, backend="vectorized") for mode in ("real", "ideal"))
    assert real.model.read_bytes() == ideal.model.read_bytes()


@pytest.mark.parametrize("secure", ["off", "ideal"])
def test_scaffold_keeps_its_state_if_sequential_training_takes_over_within_a_round(
    secure: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    tasks = clients(dense, (5, 6) * 6)
    how: dict[str, Any] = {"strategy": {"name": "scaffold"}, "cohort": 0, "secure": secure}
    alone = simulate(tasks, recipe(rounds=3), backend="sequential", **how)

    def fail_late(self: Any, trainings: Any, assignment: Any, *, each: Any) -> Any:
        if assignment.round == 2 and len(trainings) == 4:  # the round's second part
            raise torch.OutOfMemoryError
        return each(self, trainings, assignment)

    monkeypatch.setattr(backend, "_MAX_UPDATES_BYTES", 0)
    for trainer in (Compiled, GroupTrainer):
        monkeypatch.setattr(trainer, "each", lambda *given, each=trainer.each: fail_late(*given, each=each))
    mixed = simulate(tasks, recipe(rounds=3), **how)
    assert mixed.unsuited.startswith("OutOfMemoryError")
    assert_equal(mixed, alone, near=1e-11 if secure == "off" else 1e-5)


def test_a_resumed_run_of_scaffold_ends_in_the_same_model(tmp_path: Path) -> None:
    how: dict[str, Any] = {"strategy": {"name": "scaffold"}, "backend": "vectorized"}
    whole = simulate(clients(normed), recipe(rounds=4), **how)

    def interrupt(round: Any) -> None:
        if round.n == 2:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        simulate(clients(normed), recipe(rounds=4), store=tmp_path, on_round=interrupt, **how)
    stopped = interrupted_history()
    assert stopped is not None
    resumed = simulate(clients(normed), recipe(rounds=4), store=tmp_path, resume=stopped.run, **how)
    assert resumed.model.read_bytes() == whole.model.read_bytes()
