"""Ordinary tasks that a simulation must support, or refuse with a clear message."""

from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import Recipe
from murmur.simulation import simulate


def recipe(**train: Any) -> Recipe:
    return Recipe(name="r", task="t", rounds=1, metrics=("loss", "mean_output"), train={"lr": 0.1, **train})


class Rows:
    """Rows of four numbers in two classes."""

    criterion = nn.CrossEntropyLoss()

    def __init__(self, outputs: int = 2) -> None:
        self.outputs = outputs

    def model(self) -> nn.Module:
        return nn.Linear(4, self.outputs)

    def data(self, split: str) -> Any:
        inputs = torch.randn(20, 4, generator=torch.Generator().manual_seed(len(split)))
        return TensorDataset(inputs, (inputs[:, 0] > 0).long())


class Measures(Rows):
    def evaluate(self, context: Any) -> dict[str, tuple[float, int]]:
        inputs = context.data.tensors[0]
        return {"mean_output": (float(context.model(inputs).sum()), inputs.shape[0])}


def test_evaluate_is_called_next_to_a_criterion() -> None:
    final = simulate({"a": Measures(), "b": Measures()}, recipe()).final
    assert {"loss", "mean_output"} <= {*final}


@pytest.mark.parametrize("backend", ["auto", "sequential", "processes"])
def test_sites_with_different_models_are_refused(backend: Any) -> None:
    with pytest.raises(OperatorError, match=r"b has another model than a: 'weight' is float32\[3, 4\] and .*\[2, 4\]"):
        simulate({"a": Rows(2), "b": Rows(3)}, recipe(), backend=backend)


def test_pretrained_weights_in_the_model_give_no_warning(recwarn: pytest.WarningsRecorder) -> None:
    pretrained = nn.Linear(4, 2).state_dict()

    class Pretrained(Rows):
        def model(self) -> nn.Module:
            model = super().model()
            model.load_state_dict(pretrained)
            return model

    simulate({name: Pretrained() for name in "abc"}, rounds=1)
    assert [str(warning.message) for warning in recwarn] == []
