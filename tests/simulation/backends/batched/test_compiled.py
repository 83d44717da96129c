"""Compiled training compared with sequential training, in float64 with a tolerance of 1e-11."""

import signal
from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import Any

import numpy as np
import pytest
import torch
from alike import SIZES, TRAININGS, Classes, assert_equal, both, recipe
from torch import Tensor, nn
from torch.utils.data import Dataset, Subset, TensorDataset

from murmur.aggregation.strategies import fedprox
from murmur.simulation import simulate
from murmur.simulation.backends.batched import compiled, numba_available
from murmur.simulation.backends.batched.compiled import Compiled
from murmur.simulation.backends.batched.kernels.table import Client, as_table
from murmur.simulation.backends.batched.network import Network
from murmur.simulation.backends.batched.trainings import Training

pytestmark = pytest.mark.slow


def logistic() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(12, 4))


def layers(*sizes: int) -> nn.Module:
    """The sizes are not multiples of the block sizes in compiled code."""
    inner = [part for i, o in pairwise(sizes) for part in (nn.Linear(i, o), nn.ReLU())]
    return nn.Sequential(*inner[:-1])


MODELS: dict[str, Callable[[], nn.Module]] = {
    "logistic": logistic,
    "bare": lambda: nn.Linear(12, 4),
    "two": lambda: layers(12, 13, 4),
    "three": lambda: layers(12, 30, 11, 4),
    "no bias": lambda: nn.Sequential(nn.Linear(12, 7, bias=False), nn.Linear(7, 4, bias=False), nn.ReLU()),
}


def clients(model: str, dtype: torch.dtype = torch.float64, kind: type[Classes] = Classes) -> list[Any]:
    shape = (3, 4) if model == "logistic" else (12,)
    return [kind(MODELS[model], k, rows, shape, dtype) for k, rows in enumerate(SIZES)]


@pytest.fixture
def trained(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[int]]:
    """The number of clients in each call of the compiled code."""
    pytest.importorskip("numba")
    found = list[int]()
    for method in (Compiled.sum, Compiled.each):

        def noted(self: Compiled, trainings: Any, *given: Any, method: Any = method) -> Any:
            found.append(len(trainings))
            return method(self, trainings, *given)

        monkeypatch.setattr(Compiled, method.__name__, noted)
    yield found


@pytest.fixture(params=["copied", "apart"])
def first_layer(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Force one representation of the first layer, a copy per client or coefficients, whatever is faster."""
    monkeypatch.setattr(compiled, "prefers_low_rank", lambda *_: request.param == "apart")
    monkeypatch.setattr(compiled, "TOGETHER", 2)


@pytest.mark.matrix(at_most=1)
@pytest.mark.usefixtures("first_layer")
@pytest.mark.parametrize("training", ["sgd", "momentum", "decay"])
@pytest.mark.parametrize("model", MODELS)
def test_machine_code_ends_where_each_client_would_end_alone(model: str, training: str, trained: list[int]) -> None:
    assert_equal(*both(clients(model), recipe(TRAININGS[training])))
    assert trained == [5, 2, 2, 5]  # the trial follows the first round


@pytest.mark.release
@pytest.mark.usefixtures("first_layer")
@pytest.mark.parametrize("training", ["sgd", "momentum", "decay"])
def test_the_proximal_pull_is_the_same(training: str, trained: list[int]) -> None:
    assert_equal(*both(clients("three"), recipe(TRAININGS[training]), strategy=fedprox(0.5)))
    assert trained


@pytest.mark.release
@pytest.mark.usefixtures("first_layer")
def test_float32_differs_by_its_rounding_only(trained: list[int]) -> None:
    assert_equal(*both(clients("three", torch.float32), recipe()), near=1e-6)
    assert trained


def test_clients_with_few_examples_have_coefficients_where_that_takes_less() -> None:
    def chosen(*sizes: int, inputs: int = 784, outputs: int = 200, epochs: int = 1) -> list[bool]:
        client: Any = None
        trainings = (
            Training(client=client, rows=None, size=size, order=torch.zeros(size * epochs), batch_sizes=())
            for size in sizes
        )
        return [compiled.prefers_low_rank(training, inputs, outputs) for training in trainings]

    assert chosen(60, 600) == [True, False]
    assert chosen(600, 800, epochs=20) == [True, False]  # never more coefficients than weights
    assert chosen(60, outputs=10) == [False]


@pytest.mark.release
def test_clients_of_both_kinds_are_summed(trained: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compiled, "prefers_low_rank", lambda training, *_: training.size < 8)
    assert_equal(*both(clients("three"), recipe()))
    assert trained


@pytest.mark.release
def test_who_does_less_is_counted_by_what_was_done(trained: list[int]) -> None:
    assert_equal(*both(clients("two"), recipe({"epochs": 3}), world={"stragglers": 0.6, "partial": "keep"}))
    assert len(trained) > 2  # clients of the same kind are trained together


class Part(Classes):
    """Some rows of a larger data set."""

    def data(self, split: str) -> Dataset[Any]:
        return Subset(TensorDataset(self._x, self._y), [*range(len(self._x))][::-1][:6])


@pytest.mark.release
@pytest.mark.usefixtures("first_layer")
def test_subsets_are_read_where_they_lie(trained: list[int]) -> None:
    assert_equal(*both(clients("two", kind=Part), recipe()))
    assert trained


@pytest.mark.release
@pytest.mark.parametrize("threads", [2, 3])
def test_threads_are_given_back(threads: int, trained: list[int]) -> None:
    before, between = torch.get_num_threads(), list[int]()
    try:
        torch.set_num_threads(1)
        alone = simulate(clients("three"), recipe(), backend="vectorized")
        torch.set_num_threads(threads)
        together = simulate(
            clients("three"), recipe(), backend="vectorized", on_round=lambda _: between.append(torch.get_num_threads())
        )
        assert torch.get_num_threads() == threads
    finally:
        torch.set_num_threads(before)
    assert_equal(together, alone)
    assert trained and between == [threads] * 2


def test_ctrl_c_in_the_middle_of_machine_code_is_not_lost() -> None:
    pytest.importorskip("numba")
    from murmur.simulation.backends.batched.kernels.network import train

    class Interrupted(Exception):
        pass

    def interrupt(*_: object) -> None:
        raise Interrupted

    examples = 2_000_000  # about 0.1 s
    x, y, order = np.ones((examples, 2)), np.zeros(examples, np.int64), np.arange(examples)
    network = Network.of(nn.Linear(2, 2).double(), (2,))
    assert network is not None
    places = network.arrange(batch_size=1)
    start = np.zeros(places.parameters)
    memory = tuple(np.zeros(n) for n in (places.parameters, 0, places.workspace, places.gradient, places.gradient))

    def compute(steps: int) -> None:
        client = as_table([Client(x.ctypes.data, y.ctypes.data, len(x), steps)])
        batches = order, np.ones(steps, np.int64)
        sgd = 0.1, 0.0, 0.0, 0.0
        train(as_table(places.layers), None, client, *batches, np.ones(1), start, start[:0], sgd, memory, start.copy())

    compute(1)  # compiles
    before = signal.signal(signal.SIGALRM, interrupt)
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.02)
        with pytest.raises(Interrupted):
            compute(examples)
    finally:
        signal.signal(signal.SIGALRM, before)


def convolutional(norm: Callable[[int], nn.Module] = nn.Identity) -> nn.Module:
    first = nn.Conv2d(2, 6, 3, padding=1), norm(6), nn.ReLU(), nn.MaxPool2d(2)  # 9 x 11 to 4 x 5, without an edge
    second = nn.Conv2d(6, 7, 2, padding=2, bias=False), norm(7), nn.MaxPool2d(3), nn.ReLU()  # to 7 x 8 to 2 x 2
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(28, 4))


def wide_kernel() -> nn.Module:
    """Some places of its kernel only ever see padding."""
    return nn.Sequential(nn.Conv2d(1, 3, 7, padding=3), nn.Conv2d(3, 1, 1), nn.Flatten())


IMAGES: dict[str, tuple[Callable[[], nn.Module], tuple[int, ...]]] = {
    "plain": (convolutional, (2, 9, 11)),
    "BatchNorm": (lambda: convolutional(nn.BatchNorm2d), (2, 9, 11)),
    "wide kernel": (wide_kernel, (1, 2, 2)),
}


@pytest.mark.release
@pytest.mark.parametrize("training", ["sgd", "momentum", "decay"])
@pytest.mark.parametrize("model", IMAGES)
def test_convolutions_end_where_each_client_would_end_alone(model: str, training: str, trained: list[int]) -> None:
    make, shape = IMAGES[model]
    tasks = [Classes(make, k, rows, shape, torch.float64) for k, rows in enumerate(SIZES)]
    assert_equal(*both(tasks, recipe(TRAININGS[training])))
    assert trained


@pytest.mark.release
def test_a_short_run_does_not_wait_for_the_code_for_convolutions(trained: list[int]) -> None:
    tasks = [Classes(convolutional, k, rows, (2, 9, 11), torch.float64) for k, rows in enumerate(SIZES)]
    assert simulate(tasks, recipe()).backend == "vectorized"
    assert not trained


@pytest.mark.parametrize(
    "layer",
    [
        nn.Conv2d(4, 4, 3, stride=2),
        nn.Conv2d(4, 4, 3, dilation=2),
        nn.Conv2d(4, 4, 3, groups=2),
        nn.Conv2d(4, 4, 3, padding="same"),
        nn.Conv2d(4, 4, 3, padding=1, padding_mode="reflect"),
        nn.Conv2d(4, 4, (3, 1)),
        nn.Conv2d(3, 4, 3),
        nn.Conv2d(4, 4, 9),
        nn.Conv2d(4, 200, 1),
        nn.MaxPool2d(3, stride=2),
        nn.MaxPool2d(2, padding=1),
        nn.MaxPool2d(3, ceil_mode=True),
        nn.MaxPool2d(9),
        nn.BatchNorm2d(4, affine=False),
        nn.BatchNorm2d(5),
        nn.Linear(8, 8),
    ],
    ids=repr,
)
def test_a_layer_that_the_code_lacks_or_that_does_not_fit_is_not_described(layer: nn.Module) -> None:
    """The compiled code has no bounds checks."""
    assert Network.of(nn.Sequential(nn.Conv2d(1, 4, 1), nn.ReLU(), nn.Flatten()), (1, 8, 8)) is not None
    assert Network.of(nn.Sequential(nn.Conv2d(1, 4, 1), layer, nn.Flatten()), (1, 8, 8)) is None


class Halved(Classes):
    def loss(self, output: Tensor, target: Tensor) -> Tensor:
        return super().loss(output, target) / 2


class Strided(Classes):
    def data(self, split: str) -> Dataset[Any]:
        return TensorDataset(self._x.T.contiguous().T, self._y)


class Bent(nn.Linear):
    """A subclass of a linear layer that computes something else."""

    def forward(self, input: Tensor) -> Tensor:
        return super().forward(input).tanh()


def hooked() -> nn.Module:
    layer = nn.Linear(12, 4)
    layer.register_forward_hook(lambda module, given, output: output.tanh())
    return layer


def tied() -> nn.Module:
    layer = nn.Linear(12, 12)
    return nn.Sequential(layer, nn.ReLU(), layer, nn.ReLU(), nn.Linear(12, 4))


OTHERS: dict[str, tuple[Callable[[], nn.Module], type[Classes]]] = {
    "a loss": (MODELS["two"], Halved),
    "data": (MODELS["two"], Strided),
    "a subclass": (lambda: Bent(12, 4), Classes),
    "a hook": (hooked, Classes),
    "a first ReLU": (lambda: nn.Sequential(nn.ReLU(), nn.Linear(12, 4)), Classes),
    "one layer twice": (tied, Classes),
}


@pytest.mark.release
@pytest.mark.parametrize("case", OTHERS)
def test_other_models_losses_and_data_are_torchs(case: str, trained: list[int]) -> None:
    model, kind = OTHERS[case]
    tasks = [kind(model, k, rows, (12,), torch.float64) for k, rows in enumerate(SIZES)]
    assert_equal(simulate(tasks, recipe()), simulate(tasks, recipe(), backend="sequential"))
    assert not trained


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("training", ["nesterov", "dampening", "clipped", "adam"])
def test_other_trainings_are_torchs(training: str, trained: list[int]) -> None:
    simulate(clients("two"), recipe(TRAININGS[training]), backend="vectorized")
    assert not trained


def test_without_numba_it_is_done_by_torch(monkeypatch: pytest.MonkeyPatch, trained: list[int]) -> None:
    monkeypatch.setattr(numba_available, "find_spec", lambda name: None)
    numba_available.can_use_kernels.cache_clear()
    try:
        simulate(clients("two"), recipe(), backend="vectorized")
        assert not trained
    finally:
        numba_available.can_use_kernels.cache_clear()
