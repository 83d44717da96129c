"""Training in lockstep as on a GPU; a recorded list of operations replaces the CUDA graph."""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from typing import Any

import pytest
import torch
from alike import TRAININGS, Classes, assert_equal, both, grid, recipe
from small_models import MODELS, federation, mlp
from torch import Tensor, nn
from torch.func import functional_call
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_flatten

from murmur.simulation.backends.batched import cuda_graph as replay
from murmur.simulation.backends.batched import model as routes
from murmur.simulation.backends.batched.gpu_steps import Lockstep
from murmur.simulation.backends.batched.layers import GroupState, by_layers

pytestmark = pytest.mark.usefixtures("without_machine_code")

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


def record(work: Callable[[], None]) -> Callable[[], None]:
    with Tape() as tape:
        work()
    plays = iter([lambda: None])  # a GPU records without running; here, the work was also done

    def play() -> None:
        next(plays, tape.play)()
        PLAYED.add(work.__name__)

    return play


PLAYED = set[str]()  # names of replayed operations


@pytest.fixture(autouse=True)
def like_a_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    PLAYED.clear()
    monkeypatch.setattr(replay, "DEVICES", frozenset({"cpu"}))
    monkeypatch.setattr(replay, "record", record)
    for name in "adam", "rmsprop":  # only on GPUs, the steps of these optimizers can be recorded
        module = import_module(f"torch.optim.{name}")
        monkeypatch.setattr(module, "_get_capturable_supported_devices", lambda: ["cpu"])


TRAINED = [(m, t) for m in MODELS for t in TRAININGS if m == "mlp" or t in ("sgd", "nesterov")]


@pytest.mark.parametrize(("model", "training"), grid(TRAINED))
def test_clients_in_lockstep_end_where_each_would_end_alone(model: str, training: str) -> None:
    near = 1e-5 if "adam" in training else 1e-11  # on a GPU, its corrections are float32
    assert_equal(*both(federation(model), recipe(TRAININGS[training], rounds=3)), near=near)
    assert (set() if model == "dropout" or training == "dampening" else {"_one_step", "_add"}) == PLAYED


def test_a_group_is_filled_up_instead_of_recorded_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nine clients, at most five together: five, then four and one that does not count."""
    monkeypatch.setitem(routes.STACKED_BYTES, "cpu", 5 * 8 * (12 * 4 + 4))
    made = list[Lockstep]()
    monkeypatch.setattr(routes, "Lockstep", lambda *given: made.append(Lockstep(*given)) or made[-1])
    clients = federation("logistic", (12, 5, 8, 1, 11, 7, 4, 9, 3))
    assert_equal(*both(clients, recipe(rounds=3), cohort=0))
    assert [one.clients for one in made] == [5] and "_one_step" in PLAYED


def test_a_client_with_less_than_a_batch_is_recorded_by_itself() -> None:
    """One client per round, with 12, 5, 8, 1, 11 and 7 examples in batches of 4."""
    assert_equal(*both(federation("mlp"), recipe(rounds=10), cohort=1))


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
def test_what_cannot_be_replayed_is_done_each_time(kind: type[Classes], model: Any, plays: bool) -> None:
    clients = [kind(model, k, rows, (12,), torch.float64) for k, rows in enumerate((8, 5, 12, 3, 9))]
    assert_equal(*both(clients, recipe(rounds=4)))
    assert ("_one_step" in PLAYED) == plays


@pytest.mark.parametrize(
    "convolution",
    [
        nn.Conv2d(2, 3, 3, padding=1),
        nn.Conv2d(2, 3, (3, 2), stride=(2, 1), padding=(0, 2), dilation=(2, 1), bias=False),
        nn.Conv2d(2, 4, 2, groups=2),
        nn.Conv2d(2, 3, 3, padding="same"),
        nn.Conv1d(2, 3, 3, padding=1),
    ],
    ids=str,
)
def test_convolutions_of_all_clients_at_once_give_what_each_gives_alone(convolution: nn.Module) -> None:
    """Tested separately, because a simulation would silently use torch's slower vmap instead."""
    copies = GroupState(convolve_at_once=True, active=3, sizes=(2,))
    copies.values = {
        name: torch.randn(3, *p.shape, dtype=torch.float64).requires_grad_()
        for name, p in convolution.named_parameters()
    }
    shape = (5, 6) if isinstance(convolution, nn.Conv2d) else (6,)
    rows_R = torch.randn(6, 2, *shape, dtype=torch.float64, requires_grad=True)
    together = by_layers(convolution, copies)(rows_R)
    alone = torch.cat(
        [
            functional_call(convolution, {name: value[k] for name, value in copies.values.items()}, rows)
            for k, rows in enumerate(rows_R.split(2))
        ]
    )
    torch.testing.assert_close(together, alone)
    given = rows_R, *copies.values.values()
    found, right = (torch.autograd.grad(output.square().sum(), given) for output in (together, alone))
    torch.testing.assert_close(found, right)
