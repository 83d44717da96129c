"""Validation data selects versions and ends runs; test data is only reported."""

from pathlib import Path
from typing import Any

import pytest
import torch
from stored_runs import recipe, stored_as
from torch.utils.data import TensorDataset

import tasks
from murmur.protocol.errors import OperatorError
from murmur.protocol.metrics import lower_is_better
from murmur.protocol.recipe import parse_recipe
from murmur.simulation import simulate

METRICS = ["loss", "validation.loss"]


class Validated(tasks.Line):
    """Its validation targets are half of the true ones, so their loss falls and then rises again."""

    def data(self, split: str) -> TensorDataset:
        if split == "validation":
            return TensorDataset(torch.from_numpy(self.x), torch.from_numpy(self.y / 2))
        return super().data(split)


class OwnLoop(Validated):
    def train(self, context: Any) -> None: ...

    def evaluate(self, context: Any) -> dict[str, tuple[float, float]]:
        return {"loss": (len(context.data), 1)}


class TwoSplits(tasks.Line):
    def data(self, split: str) -> TensorDataset:
        return super().data({"train": "train", "test": "test"}[split])


class TrainOtherwise(tasks.Line):
    def data(self, split: str) -> TensorDataset:
        return super().data("test" if split == "test" else "train")


@pytest.mark.release
def test_validation_data_ends_the_run_and_selects_the_version_whose_test_result_is_reported(tmp_path: Path) -> None:
    settings = recipe(rounds=30, metrics=METRICS, stop={"patience": 2}, train={"lr": 0.2})
    history = simulate(tasks.lines(Validated), settings, store=tmp_path)
    clients, weights = [make() for make in tasks.lines().values()], history.state_dict()["0.weight"][0].numpy()
    errors = [error for one in clients for error in one.x @ weights - one.y / 2]
    assert history.final["validation.loss"] == pytest.approx(sum(e * e for e in errors) / len(errors) / 2, rel=1e-5)
    best = history.best
    assert best and len(history.rounds) == best + 3 and history.ended.startswith("no better validation.loss")
    assert history.final["loss"] < history.versions[best]["loss"]
    run = stored_as(tmp_path, history.run).run
    assert (run.metric, run.best["validation.loss"].version, run.best["loss"].version) == (METRICS[1], best, best)
    assert run.best["loss"].value == pytest.approx(history.versions[best]["loss"])


@pytest.mark.release
def test_validation_does_not_change_the_training() -> None:
    one, two = (
        simulate(tasks.lines(Validated), recipe(rounds=2, metrics=names), secure="ideal")
        for names in (METRICS, ["loss"])
    )
    assert one.model.read_bytes() == two.model.read_bytes() and two.best is None


def test_a_task_that_measures_by_itself_gets_the_validation_data() -> None:
    assert simulate([OwnLoop(0, 6)], recipe(rounds=1, metrics=METRICS)).final == {"loss": 2, "validation.loss": 6}


@pytest.mark.parametrize(
    ("kind", "why"),
    [(tasks.Line, r'is its data\("test"'), (TrainOtherwise, r'is its data\("train"'), (TwoSplits, "no data")],
)
def test_a_task_with_only_two_splits_is_refused(kind: type[tasks.Line], why: str) -> None:
    with pytest.raises(OperatorError, match=why):
        simulate(tasks.lines(kind), recipe(metrics=METRICS))


def test_early_stopping_never_falls_back_to_test_data() -> None:
    with pytest.raises(OperatorError, match=r'"validation\.loss" is not measured'):
        parse_recipe({"name": "t", "task": "t", "metrics": ["loss", "validation.auc"], "stop": {"patience": 1}})


def test_a_validation_metric_has_the_direction_of_its_test_metric() -> None:
    assert lower_is_better("validation.ece", {"ece": "min"})
