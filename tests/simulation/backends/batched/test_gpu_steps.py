"""Training in lockstep on a GPU.

The stand-in can't record CUDA graphs. There, a tape of operations takes their place: nothing else shows that a step
can be replayed, which requires that it reads no values and always uses the same memory.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import pytest
import torch
from alike import TRAININGS, Classes, assert_equal, both, recipe
from small_models import MODELS, federation, mlp
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_flatten

from murmur.simulation.backends.batched import cuda_graph
from murmur.simulation.backends.batched import model as routes
from murmur.simulation.backends.batched.gpu_steps import Lockstep

pytestmark = [pytest.mark.slow, pytest.mark.gpu]

# operations that a CUDA graph can't record
ASKS = {"_local_scalar_dense", "nonzero", "equal", "lift_fresh", "masked_select", "item"}


class Tape(TorchDispatchMode):
    """Records every operation with its input and output tensors."""

    def __init__(self) -> None:
        super().__init__()
        self.steps: list[tuple[Any, Any, Any, Any]] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func._schema.name.partition("::")[2] in ASKS:
            raise RuntimeError(f"{func} is not permitted when a stream is capturing")
        found = func(*args, **(kwargs or {}))
        self.steps.append((func, args, kwargs or {}, found))
        return found

    def play(self) -> None:
        with torch.no_grad():
            for func, args, kwargs, found in self.steps:
                given = {
                    t.untyped_storage().data_ptr() for t in tree_flatten((args, kwargs))[0] if isinstance(t, Tensor)
                }
                again = func(*args, **kwargs)
                for old, new in zip(tree_flatten(found)[0], tree_flatten(again)[0], strict=True):
                    if isinstance(old, Tensor) and old.untyped_storage().data_ptr() not in given:
                        old.copy_(new)


def record_on_tape(work: Callable[[], None]) -> Callable[[], None]:
    with Tape() as tape:
        work()
    plays = iter([lambda: None])  # a GPU records without running; here, the work was also done
    return lambda: next(plays, tape.play)()


@pytest.fixture
def replayed(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The names of the functions that were recorded, and so are replayed."""
    names = set[str]()
    record = record_on_tape if "STAND_IN_GPUS" in os.environ else cuda_graph.record

    def record_and_note(work: Callable[[], None]) -> Callable[[], None]:
        replay = record(work)
        names.add(work.__name__)
        return replay

    monkeypatch.setattr(cuda_graph, "record", record_and_note)
    return names


TRAINED = [(m, t) for m in MODELS for t in TRAININGS if m == "mlp" or t in ("sgd", "nesterov")]


@pytest.mark.matrix
@pytest.mark.parametrize(("model", "training"), TRAINED)
def test_clients_in_lockstep_end_where_each_would_end_alone(model: str, training: str, replayed: set[str]) -> None:
    near = 1e-5 if "adam" in training else 1e-10  # on a GPU, its corrections are float32
    assert_equal(*both(federation(model), recipe(TRAININGS[training], rounds=3)), near=near)
    assert replayed == (set() if model == "dropout" or training == "dampening" else {"_one_step", "_add"})


def test_a_group_is_filled_up_instead_of_recorded_again(monkeypatch: pytest.MonkeyPatch, replayed: set[str]) -> None:
    """Nine clients, at most five together: five, then four and one that does not count."""
    monkeypatch.setitem(routes.STACKED_BYTES, "cuda", 5 * 8 * (12 * 4 + 4))
    made = list[Lockstep]()
    monkeypatch.setattr(routes, "Lockstep", lambda *given: made.append(Lockstep(*given)) or made[-1])
    clients = federation("logistic", (12, 5, 8, 1, 11, 7, 4, 9, 3))
    assert_equal(*both(clients, recipe(rounds=3), cohort=0))
    assert [one.clients for one in made] == [5, 2]  # the second is that of the trial
    assert "_one_step" in replayed


def test_a_client_with_less_than_a_batch_is_recorded_by_itself(replayed: set[str]) -> None:
    """One client per round, with 12, 5, 8, 1, 11 and 7 examples in batches of 4."""
    assert_equal(*both(federation("mlp"), recipe(rounds=10), cohort=1))
    assert "_one_step" in replayed


def test_steps_are_recorded_on_the_models_gpu_if_the_caller_has_selected_another(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    if torch.cuda.device_count() < 2:
        pytest.skip("needs two GPUs")
    recorded_on = set[int]()
    monkeypatch.setattr(cuda_graph, "record", lambda work: recorded_on.add(torch.cuda.current_device()) or work)

    with torch.cuda.device(1):
        assert_equal(*both(federation("mlp"), recipe()))
        assert torch.cuda.current_device() == 1
    assert recorded_on == {0}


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


@pytest.mark.parametrize(
    ("kind", "model", "plays"),
    [(Squared, mlp, True), (Looked, mlp, False), (Classes, Looking, False), (Counted, mlp, False)],
    ids=["own loss", "loss that looks", "model that looks", "own counts"],
)
def test_what_cannot_be_replayed_is_done_each_time(
    kind: type[Classes], model: Any, plays: bool, replayed: set[str]
) -> None:
    clients = [kind(model, k, rows, (12,), torch.float64) for k, rows in enumerate((8, 5, 12, 3, 9))]
    assert_equal(*both(clients, recipe(rounds=4)))
    assert ("_one_step" in replayed) == plays
