"""Clients trained together compared with sequential training, mostly in float64 with a tolerance of 1e-11."""

import logging
from collections.abc import Callable
from functools import partial
from itertools import product
from typing import Any

import pytest
import torch
from alike import SIZES, TRAININGS, Classes, assert_equal, both, recipe
from small_models import (
    MODELS,
    Scaled,
    federation,
    mlp,
    pooled,
)
from torch import Tensor, nn
from torch.utils.data import Dataset, Subset, TensorDataset

import tasks
from murmur.aggregation.strategies import fedavg, fedavgm, fedprox
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.privacy import Dp
from murmur.simulation import History, simulate
from murmur.simulation.backends.batched import model as routes
from murmur.simulation.backends.batched.examples import load_member
from murmur.simulation.backends.batched.group import Buffers, Group
from murmur.simulation.backends.batched.low_rank import FirstLayer, LowRank
from murmur.simulation.backends.batched.model import BatchedModel
from murmur.simulation.backends.batched.trainings import Training
from murmur.simulation.backends.common import Common

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_machine_code")]


EVERY, SOME = ("logistic", "mlp", "cnn", "vmap"), ("sgd", "nesterov", "adamw")
GRID = [(model, training) for model in MODELS for training in TRAININGS if model in EVERY or training in SOME]


@pytest.mark.matrix(at_most=2)
@pytest.mark.parametrize(("model", "training"), GRID)
def test_clients_together_end_where_each_would_end_alone(model: str, training: str) -> None:
    assert_equal(*both(federation(model), recipe(TRAININGS[training])))


@pytest.mark.release
@pytest.mark.parametrize(("model", "training"), list(product(EVERY, ["sgd", "nesterov", "clipped", "adam"])))
def test_the_proximal_pull_is_the_same(model: str, training: str) -> None:
    settled = recipe(TRAININGS[training])
    pulled = both(federation(model), settled, strategy=fedprox(0.5))
    assert_equal(*pulled)
    without = simulate(federation(model), settled, backend="vectorized").state_dict()
    moved = (float((without[name] - t).abs().max()) for name, t in pulled[0].state_dict().items())
    assert max(moved) > 1e-3  # otherwise the test would detect nothing


@pytest.mark.release
@pytest.mark.parametrize("model", ["logistic", "mlp", "cnn"])
@pytest.mark.parametrize("training", ["sgd", "adam"])
def test_float32_differs_by_its_rounding_only(model: str, training: str) -> None:
    settled = recipe(TRAININGS[training])
    assert_equal(*both(federation(model, dtype=torch.float32), settled), near=1e-6 if training == "sgd" else 1e-4)


@pytest.mark.release
@pytest.mark.parametrize("strategy", [fedavg(weighting="uniform"), fedavgm(0.5)], ids=["uniform", "server momentum"])
def test_the_server_moves_alike(strategy: Any) -> None:
    assert_equal(*both(federation("mlp"), recipe(), strategy=strategy))


@pytest.mark.release
def test_a_model_may_be_one_layer_by_itself() -> None:
    clients = [Classes(partial(nn.Linear, 12, 4), k, rows, (12,), torch.float64) for k, rows in enumerate(SIZES)]
    assert_equal(*both(clients, recipe()))


@pytest.mark.release
def test_a_cap_on_the_weights_holds() -> None:
    assert_equal(*both(federation("mlp"), recipe(strategy={"max_weight": 6})))


@pytest.mark.release
@pytest.mark.parametrize("model", ["logistic", "mlp", "cnn", "dropout"])
@pytest.mark.parametrize("size", [1, 2])
def test_groups_of_any_size_give_the_same(model: str, size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(BatchedModel, "fits", lambda self, m: size)
    assert_equal(*both(federation(model), recipe()))


@pytest.mark.release
def test_equal_clients_with_full_batches_need_no_padding() -> None:
    for model in ("logistic", "mlp", "cnn", "dropout"):
        assert_equal(*both(federation(model, (8, 8, 8, 8, 8)), recipe()))


def test_clients_examples_are_multiplied_where_they_lie() -> None:
    cpu = torch.device("cpu")
    members = [
        load_member(f"client-{k}", task, Common(), cpu) for k, task in enumerate(federation("logistic", (8, 5, 3)))
    ]
    trainings = [
        Training(client=m, rows=None, size=m.size, order=torch.arange(m.size), batch_sizes=(m.size,)) for m in members
    ]
    group = Group(trainings, round=1, buffers=Buffers(cpu), device=cpu)
    assert [(len(rows), rows.data_ptr()) for rows in group.blocks] == [(m.size, m.inputs.data_ptr()) for m in members]
    assert [part.tolist() for part in group.by_block(torch.arange(24).view(3, 8))] == [
        [*range(8)],
        [*range(8, 13)],
        [*range(16, 19)],
    ]


@pytest.mark.release
@pytest.mark.parametrize("model", ["pooled", "mlp"])
def test_several_threads_give_what_one_gives(model: str) -> None:
    before, found = torch.get_num_threads(), list[History]()
    try:
        for threads in (1, 3, 3):
            torch.set_num_threads(threads)
            found.append(simulate(federation(model), recipe(), backend="vectorized"))
            assert torch.get_num_threads() == threads
    finally:
        torch.set_num_threads(before)
    assert_equal(found[1], found[0])
    assert found[1].model.read_bytes() == found[2].model.read_bytes()


def forms(monkeypatch: pytest.MonkeyPatch, model: str, sizes: tuple[int, ...], **train: Any) -> set[tuple[str, str]]:
    """The layers trained in low-rank form, and which form."""
    found: set[tuple[str, str]] = set()
    for kind in (LowRank, FirstLayer):

        def finish(self: Any, *given: Any, of: Any = kind.finish) -> None:
            found.add((self.name, type(self).__name__))
            of(self, *given)

        monkeypatch.setattr(kind, "finish", finish)
    simulate(federation(model, sizes), recipe({"epochs": 1} | train), backend="vectorized")
    return found


@pytest.mark.release
@pytest.mark.parametrize(
    ("make", "shape", "threads"),
    [
        (mlp, (12,), 1),
        (pooled, (1, 3, 4), 1),
        (lambda: nn.Sequential(nn.Linear(12, 500), nn.Tanh(), nn.Linear(500, 200), nn.Linear(200, 4)), (12,), 2),
        (Scaled, (12,), 2),  # with an unknown number of products
    ],
    ids=["little", "convolutions", "much", "not known"],
)
def test_one_thread_takes_steps_of_little_work(make: Any, shape: tuple[int, ...], threads: int) -> None:
    """Two threads would wait for each other after each operation: 80 s instead of 11 on a busy machine."""
    seen = list[int]()

    class Seen(Classes):
        def loss(self, output: Tensor, target: Tensor) -> Tensor:
            seen.append(torch.get_num_threads())
            return super().loss(output, target)

    before = torch.get_num_threads()
    torch.set_num_threads(2)
    try:
        simulate([Seen(make, k, 8, shape, torch.float32) for k in range(5)], recipe(metrics=()), backend="vectorized")
    finally:
        torch.set_num_threads(before)
    assert set(seen) - {2} == ({1} if threads == 1 else set())


@pytest.mark.release
def test_layers_take_the_low_rank_form_while_a_client_has_few_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    few, many = (12,) * 5, (16,) * 5
    first, second = ("0", "FirstLayer"), ("2.0", "LowRank")  # 12 to 30, 30 to 40; never for 40 to 4
    assert forms(monkeypatch, "mlp", few) == {first, second}
    assert forms(monkeypatch, "mlp", few, epochs=3) == {first}  # it has the same rows in each epoch
    assert forms(monkeypatch, "mlp", many) == {second}
    assert forms(monkeypatch, "mlp", few, clip_norm=1.0) == forms(monkeypatch, "mlp", few, optimizer="Adam") == set()
    assert forms(monkeypatch, "twice", (3,) * 5) == {("outer", "LowRank")}
    assert forms(monkeypatch, "logistic", few) == {("1", "FirstLayer")}
    assert forms(monkeypatch, "cnn", few) == {("5", "LowRank")}
    assert forms(monkeypatch, "residual", few) == {("inner", "LowRank")}
    assert forms(monkeypatch, "tokens", (1,) * 5) == {("each", "LowRank"), ("outer", "LowRank")}
    assert forms(monkeypatch, "tokens", (3,) * 5) == {("outer", "LowRank")}  # 9 rows of 4 numbers


@pytest.mark.release
def test_the_same_seed_gives_bit_identical_models() -> None:
    one, two = (simulate(federation("dropout"), recipe(), backend="vectorized") for _ in range(2))
    assert one.model.read_bytes() == two.model.read_bytes()


class Counted(Classes):
    """A loss with another denominator than the number of examples: classes have different counts."""

    def loss(self, output: Tensor, target: Tensor) -> Tensor:
        each = nn.functional.cross_entropy(output, target, reduction="none")
        return (each * (target + 1)).sum()

    def count(self, target: Tensor) -> int:
        return int((target + 1).sum())


@pytest.mark.release
def test_a_tasks_own_count_is_what_the_loss_is_divided_by() -> None:
    clients = [Counted(mlp, k, rows, (12,), torch.float64) for k, rows in enumerate(SIZES)]
    assert_equal(*both(clients, recipe()))


class Part(Classes):
    """Some rows of a larger data set."""

    def data(self, split: str) -> Dataset[Any] | None:
        if split == "test":
            return None
        return Subset(TensorDataset(self._x, self._y), [*range(len(self._x))][::-1][:6])


@pytest.mark.release
def test_subsets_and_clients_without_tests_will_do() -> None:
    clients = [Part(mlp, k, rows, (12,), torch.float64) for k, rows in enumerate(SIZES)]
    assert_equal(*both(clients, recipe(metrics=())))


class Items(Dataset[Any]):
    def __init__(self, x: Tensor, y: Tensor) -> None:
        self._x, self._y = x, y

    def __len__(self) -> int:
        return len(self._x)

    def __getitem__(self, n: int) -> tuple[Tensor, Tensor]:
        return self._x[n], self._y[n]


class OneByOne(Classes):
    def data(self, split: str) -> Dataset[Any] | None:
        return Items(self._x, self._y)


class Centred(nn.Module):
    """Each example is compared with the batch's mean, so examples depend on each other."""

    def __init__(self) -> None:
        super().__init__()
        self.outer = nn.Linear(12, 4)

    def forward(self, x: Tensor) -> Tensor:
        return self.outer(x - x.mean(0))


class Noisy(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.outer = nn.Linear(12, 4)

    def forward(self, x: Tensor) -> Tensor:
        return nn.functional.dropout(self.outer(x), 0.5, self.training)


class Counting(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.outer, self.passes = nn.Linear(12, 4), nn.Buffer(torch.zeros(1))

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.passes += 1
        return self.outer(x)


class Softened(Classes):
    """The loss is no sum, so clients' losses can't be added."""

    def loss(self, output: Tensor, target: Tensor) -> Tensor:
        return super().loss(output, target) ** 1.5


class Weighted(Classes):
    """A loss that differs between clients."""

    def __init__(self, number: int) -> None:
        super().__init__(mlp, number, 8, (12,), torch.float64)
        self._number = number

    def loss(self, output: Tensor, target: Tensor) -> Tensor:
        return super().loss(output, target) * (1 + self._number)


def clients_of(kind: type[Classes], model: Callable[[], nn.Module]) -> list[Any]:
    return [kind(model, k, 8, (12,), torch.float64) for k in range(5)]


def normed(**options: Any) -> nn.Module:
    return nn.Sequential(nn.Linear(12, 8), nn.BatchNorm1d(8, **options), nn.Linear(8, 4))


def frozen_norm() -> nn.Module:
    return nn.Sequential(nn.Linear(12, 8), nn.BatchNorm1d(8).requires_grad_(False), nn.Linear(8, 4))


REFUSED: dict[str, tuple[Any, dict[str, Any], str]] = {
    "cumulative statistics": (clients_of(Classes, partial(normed, momentum=None)), {}, "no moving averages"),
    "frozen statistics": (clients_of(Classes, frozen_norm), {}, "BatchNorm is frozen"),
    "statistics of pieces": (clients_of(Classes, normed), {"recipe": recipe({"micro_batch": 2})}, "train.micro_batch"),
    "data": (clients_of(OneByOne, mlp), {}, "client-0 is a Items, not a TensorDataset or a Subset"),
    "pieces": (federation("dropout"), {"recipe": recipe({"micro_batch": 3})}, "train.micro_batch"),
    "mixed": (clients_of(Classes, Centred), {}, "changes with the others of the batch"),
    "drawn": (clients_of(Classes, Noisy), {}, "changes with the others'"),
    "buffer": (clients_of(Classes, Counting), {}, "changes its buffers"),
    "no sum": (clients_of(Softened, mlp), {}, "client-0 is not the cohort's"),
    "losses": ([Weighted(k) for k in range(5)], {}, "client-1 is not the cohort's"),
    "private": (
        tasks.lines(),
        {"dp": Dp(mode="local", noise_multiplier=1.0)},
        'dp.mode = "local"',
    ),
    "precision": (federation("mlp"), {"recipe": recipe({"precision": "bf16"})}, "train.precision"),
    "setting": (federation("mlp"), {"recipe": recipe({"schedule": "cosine"})}, "train.schedule is not supported"),
    "optimizer": (federation("mlp"), {"recipe": recipe({"optimizer": "Adafactor"})}, "torch.optim.Adafactor"),
}


@pytest.mark.release
@pytest.mark.parametrize("case", REFUSED)
def test_what_cannot_be_trained_together_is_refused_or_done_one_after_the_other(
    case: str, caplog: pytest.LogCaptureFixture
) -> None:
    clients, how, said = REFUSED[case]
    given = {"recipe": recipe(rounds=1)} | how
    with pytest.raises(OperatorError, match=said):
        simulate(clients, **given, backend="vectorized")
    caplog.set_level(logging.INFO, "murmur.simulation")
    history = simulate(clients, **given)
    assert history.backend == "sequential" and said.replace("\\", "") in history.unsuited
    told = [r for r in caplog.records if r.message == "clients are trained one after the other"]
    assert len(told) == 1
    assert said.replace("\\", "") in told[0].why  # pyright: ignore[reportAttributeAccessIssue]: extra
    if case not in ("private",):
        alone = simulate(clients, **given, backend="sequential")
        assert history.model.read_bytes() == alone.model.read_bytes()


@pytest.mark.release
def test_auto_trains_together_where_it_can() -> None:
    assert simulate(federation("mlp"), recipe()).backend == "vectorized"


@pytest.mark.release
@pytest.mark.parametrize(("bound", "value"), [("KEPT_BYTES", 0), ("FEW", 10**9)])
def test_auto_trains_one_after_the_other_where_that_is_faster(
    bound: str, value: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert simulate(federation("vmap"), recipe()).backend == "vectorized"
    monkeypatch.setattr(routes, bound, value)
    found = simulate(federation("vmap"), recipe())
    assert (found.backend, found.unsuited) == ("sequential", "that is faster for a model of this size and kind")
    assert simulate(federation("vmap"), recipe(), backend="vectorized").backend == "vectorized"
    assert simulate(federation("mlp"), recipe()).backend == "vectorized"


def test_an_unknown_backend_is_refused() -> None:
    with pytest.raises(OperatorError, match="no backend 'fast'"):
        simulate(federation("mlp"), recipe(), backend="fast")  # pyright: ignore[reportArgumentType]: the point


@pytest.mark.release
@pytest.mark.parametrize("backend", ["auto", "vectorized"])
def test_mistakes_are_reported_as_in_sequential_training(backend: Any) -> None:
    with pytest.raises(OperatorError, match=r"NaN or infinity \('0.weight'\): lower the learning rate"):
        simulate(tasks.lines(), recipe({"lr": 1000.0, "epochs": 100}), backend=backend, cohort=0)
    with pytest.raises(OperatorError, match="no option 'momentun'; did you mean momentum"):
        simulate(federation("mlp"), recipe({"optimizer_options": {"momentun": 0.9}}), backend=backend)

    class Mean(Classes):
        def loss(self, output: Tensor, target: Tensor) -> Tensor:
            return nn.functional.cross_entropy(output, target)

    with pytest.raises(OperatorError, match="looks like a mean"):
        simulate(clients_of(Mean, mlp), recipe(), backend=backend)
