"""Vectorized training on a GPU gives the results of sequential training."""

from typing import Any

import pytest
import torch
from alike import TRAININGS, Classes, assert_equal, both, recipe
from small_models import MODELS, federation, mlp
from torch import Tensor, nn

from murmur.simulation.backends.batched.model import STACKED_BYTES
from tests.gpu.usage import skip_on_one_gpu

pytestmark = [pytest.mark.slow, pytest.mark.gpu]

TRAINED = [(m, t) for m in MODELS for t in TRAININGS if m == "mlp" or t in ("sgd", "nesterov")]


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize(("model", "training"), TRAINED)
def test_clients_in_a_group_end_where_each_would_end_alone(model: str, training: str) -> None:
    assert_equal(*both(federation(model), recipe(TRAININGS[training], rounds=3)), near=1e-10)


@pytest.mark.release
def test_a_cohort_that_exceeds_the_memory_limit_trains_in_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nine clients, at most five together."""
    monkeypatch.setitem(STACKED_BYTES, "cuda", 5 * 8 * (12 * 4 + 4))
    clients = federation("logistic", (12, 5, 8, 1, 11, 7, 4, 9, 3))
    assert_equal(*both(clients, recipe(rounds=3), cohort=0))


@pytest.mark.release
def test_a_client_may_have_less_than_a_batch() -> None:
    """One client per round, with 12, 5, 8, 1, 11 and 7 examples in batches of 4."""
    assert_equal(*both(federation("mlp"), recipe(rounds=10), cohort=1))


@pytest.mark.release
def test_the_gpu_that_the_caller_has_selected_stays_selected() -> None:
    skip_on_one_gpu()

    with torch.cuda.device(1):
        assert_equal(*both(federation("mlp"), recipe()))
        assert torch.cuda.current_device() == 1


class Squared(Classes):
    """A custom loss."""

    def loss(self, output: Tensor, target: Tensor) -> Tensor:
        return (output[:, 0] - target).square().sum()


class Looked(Classes):
    """A loss that reads values."""

    def loss(self, output: Tensor, target: Tensor) -> Tensor:
        return super().loss(output, target) if output.isfinite().all() else output.sum()


class Looking(nn.Module):
    """A model that reads values."""

    def __init__(self) -> None:
        super().__init__()
        self.outer = nn.Linear(12, 4)

    def forward(self, x: Tensor) -> Tensor:
        return self.outer(x) if x.sum().item() < 1e9 else x[:, :4]


class Counted(Classes):
    def count(self, target: Tensor) -> float:
        return float((target > 0).sum())


@pytest.mark.release
@pytest.mark.parametrize(
    ("kind", "model"),
    [(Squared, mlp), (Looked, mlp), (Classes, Looking), (Counted, mlp)],
    ids=["own loss", "loss that looks", "model that looks", "own counts"],
)
def test_custom_losses_and_models_give_the_sequential_result(kind: type[Classes], model: Any) -> None:
    clients = [kind(model, k, rows, (12,), torch.float64) for k, rows in enumerate((8, 5, 12, 3, 9))]
    assert_equal(*both(clients, recipe(rounds=4)))
