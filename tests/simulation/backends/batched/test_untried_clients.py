"""Clients and rounds that differ from those of the trial, which must not be trained as if they were like them."""

from typing import Any

import pytest
import torch
from alike import Classes, assert_equal, recipe
from torch import Tensor, nn
from torch.utils.data import Dataset, Subset, TensorDataset

from murmur import Algorithm, Ask, Server
from murmur.simulation import History, simulate

pytestmark = pytest.mark.slow

SIZES = 24, 4, 10, 10, 10  # the trial takes the first two
UNTRIED = 3


def dense() -> nn.Module:
    return nn.Sequential(nn.Linear(12, 30), nn.ReLU(), nn.Linear(30, 4))


def clients(kind: Any = Classes, model: Any = dense) -> list[Any]:
    return [kind(model, k, rows, (12,), torch.float64) for k, rows in enumerate(SIZES)]


def assert_falls_back(tasks: list[Any], reason: str, **how: Any) -> None:
    auto, alone = (simulate(tasks, recipe(), backend=backend, **how) for backend in ("auto", "sequential"))
    assert reason in auto.unsuited
    assert_equal(auto, alone)


class SplitsLater(Algorithm):
    def ask(self, server: Server) -> Ask:
        return Ask(train={"micro_batch": 2} if server.round > 1 else {})


@pytest.mark.release
def test_batch_norm_is_not_given_whole_batches_if_a_later_round_splits_them() -> None:
    tasks = clients(model=lambda: nn.Sequential(nn.Linear(12, 4), nn.BatchNorm1d(4)))
    assert_falls_back(tasks, "train.micro_batch", algorithm=SplitsLater())


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("index", [10, 10**9])
def test_an_index_outside_of_the_data_is_an_error(index: int) -> None:
    class Outside(Classes):
        def data(self, split: str) -> Dataset[Any] | None:
            return Subset(TensorDataset(self._x, self._y), [*range(9), index]) if split == "train" else None

    tasks = clients()
    tasks[UNTRIED] = clients(Outside)[UNTRIED]
    with pytest.raises(IndexError):
        simulate(tasks, recipe())


@pytest.mark.release
def test_a_class_that_is_changed_to_an_invalid_one_is_an_error() -> None:
    tasks = clients()
    with pytest.raises(IndexError, match="out of bounds"):
        simulate(tasks, recipe(metrics=()), on_round=lambda _: tasks[UNTRIED]._y.fill_(10**9))


class Regression(Classes):
    def __init__(self, *given: Any) -> None:
        super().__init__(*given)
        self._y = self._y + 0.5

    def loss(self, output: Tensor, target: Tensor) -> Tensor:
        return (output[:, 0] - target).square().sum() / 10

    metrics = None  # pyright: ignore[reportAssignmentType]: it has none


@pytest.mark.release
def test_whole_numbers_at_one_client_do_not_round_the_targets_of_others() -> None:
    tasks = clients(Regression)
    tasks[0]._y = tasks[0]._y.long()
    assert_falls_back(tasks, "targets differ in their type")


class Weighted(Classes):
    rare_weight = 1.0

    def loss(self, output: Tensor, target: Tensor) -> Tensor:
        weight = torch.where(target == 3, self.rare_weight, 1.0)
        return (nn.functional.cross_entropy(output, target, reduction="none") * weight).sum()


@pytest.mark.release
@pytest.mark.parametrize("rare_row", range(5))  # at least one is not in the first batch of four
def test_a_loss_that_differs_only_for_a_rare_class_is_noticed(rare_row: int) -> None:
    tasks = clients(Weighted)
    tasks[UNTRIED].rare_weight = 20.0
    tasks[UNTRIED]._y.clamp_(max=2)[rare_row] = 3
    assert_falls_back(tasks, "the loss of client-3 is not the cohort's")


@pytest.mark.release
@pytest.mark.parametrize("way", ["torch", "compiled"])
def test_inputs_may_drift_between_rounds(way: str, request: pytest.FixtureRequest) -> None:
    if way == "torch":
        request.getfixturevalue("without_machine_code")

    def drifting(backend: Any) -> History:
        tasks = clients()
        tasks[0] = tasks[2]  # with more examples than inputs, its group would keep no products of them
        inputs = tasks[UNTRIED]._x.numpy()  # torch does not count changes through an array
        return simulate(tasks, recipe(), backend=backend, on_round=lambda _: inputs.__imul__(1.5))

    assert_equal(drifting("vectorized"), drifting("sequential"))
