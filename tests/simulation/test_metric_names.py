"""A run without a list of metrics reports all that its task measures."""

from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from murmur.engine.inspect.metric_names import metric_names
from murmur.protocol.recipe import Recipe
from murmur.simulation import simulate


class Evaluates:
    """Of its eight rows, two are positive."""

    criterion = nn.CrossEntropyLoss()

    def __init__(self, splits: tuple[str, ...] = ("train", "test")) -> None:
        self.splits = splits

    def model(self) -> nn.Module:
        return nn.Linear(4, 2)

    def data(self, split: str) -> Any:
        if split not in self.splits:
            return None
        return TensorDataset(torch.randn(8, 4), (torch.arange(8) < 2).long())

    def evaluate(self, context: Any) -> dict[str, tuple[Any, int]]:
        targets = context.data.tensors[1]
        return {"positive": (targets.sum(), len(targets))}


class MeasuresInThreeWays(Evaluates):
    def metrics(self, output: Tensor, target: Tensor) -> dict[str, tuple[Any, int]]:
        return {"negative": ((target == 0).sum(), len(target))}

    def scores(self, outputs: Tensor, targets: Tensor) -> dict[str, float]:
        return {"highest": float(targets.max())}


class Remembers(Evaluates):
    """Its training depends on how often it has evaluated, and on its own generator."""

    def __init__(self) -> None:
        super().__init__()
        self.generator = torch.Generator().manual_seed(0)

    def evaluate(self, context: Any) -> dict[str, tuple[Any, int]]:
        self.calls = getattr(self, "calls", 0) + 1
        self.shift = torch.rand((), generator=self.generator)
        return {"calls": (self.calls, 1)}

    def train(self, context: Any) -> None:
        context.model.bias.data += self.calls * self.shift
        context.report(1, 0.0)


def test_evaluate_is_reported_together_with_metrics_and_scores() -> None:
    final = simulate({"a": MeasuresInThreeWays()}, rounds=1).final
    del final["loss"]
    assert final == {"positive": 0.25, "negative": 0.75, "highest": 1.0}


def test_evaluate_is_reported_if_the_first_client_has_no_test_data() -> None:
    history = simulate({"a": Evaluates(splits=("train",)), "b": Evaluates()}, rounds=1)
    assert history.final["positive"] == 0.25


def test_learning_the_names_changes_no_result() -> None:
    named = simulate({"a": Remembers()}, Recipe(name="r", task="t", metrics=("calls",), secure={"on": False}), rounds=2)
    unnamed = simulate({"a": Remembers()}, rounds=2)
    assert unnamed.final == named.final == {"calls": 3.0}
    assert unnamed.state_dict()["bias"].tolist() == named.state_dict()["bias"].tolist()


def test_an_error_in_evaluate_is_left_to_the_first_round(caplog: pytest.LogCaptureFixture) -> None:
    class Fails(Evaluates):
        def evaluate(self, context: Any) -> dict[str, tuple[Any, int]]:
            raise KeyError("dice")

    assert metric_names(Fails()) == ()
    assert caplog.text == ""
