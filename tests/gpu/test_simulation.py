"""A simulation on a GPU gives the results of the CPU, and leaves the user's objects where they were.

The zoo and the steps of vectorized training are tested in tests/simulation.
"""

import gc
import os
import subprocess
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset, default_collate

from murmur import interrupted_history
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.recipes.privacy import Dp
from murmur.simulation import CentralTest, History, from_arrays, simulate
from murmur.simulation.canary_audit import audit_run
from murmur.simulation.measuring import measure_version
from murmur.simulation.partitioning import by_feature, dirichlet

pytestmark = pytest.mark.gpu

SIZES = 12, 5, 8, 11  # with batches of 4, some are short
SETTINGS: dict[str, Any] = {"rounds": 2, "train": {"lr": 0.1, "batch_size": 4, "epochs": 2}}
WAYS: dict[str, dict[str, Any]] = {
    "vectorized": {"backend": "vectorized"},
    "sequential": {"backend": "sequential"},
    "masked": {"secure": "ideal"},  # with the loop of real agents
}


def default_device() -> str:
    return "cuda" if torch.cuda.is_available() else "cpu"


def mlp() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 3))


class Site:
    """Three classes from four numbers. Its methods check that they get their tensors on the documented device."""

    criterion: Any = nn.CrossEntropyLoss()

    def __init__(self, number: int, rows: int) -> None:
        self.x = torch.randn(rows, 4, generator=torch.Generator().manual_seed(number))
        self.y = self.x[:, :3].argmax(1)

    def model(self) -> nn.Module:
        return mlp()

    def data(self, split: str) -> Any:
        return TensorDataset(self.x, self.y)

    def metrics(self, output: Tensor, target: Tensor) -> dict[str, Any]:
        assert output.device.type == target.device.type == default_device()
        return {"accuracy": ((output.argmax(1) == target).sum(), len(target))}

    def scores(self, output: Tensor, target: Tensor) -> dict[str, float]:
        return {"margin": float(output.numpy()[:, 0] @ (1.0 + target.numpy()))}


def sites(kind: type[Site] = Site) -> list[Any]:
    return [kind(number, rows) for number, rows in enumerate(SIZES)]


@contextmanager
def without_gpu() -> Generator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.cuda, "is_available", lambda: False)
        yield


def on_both(compute: Callable[[], Any]) -> tuple[Any, Any]:
    """Return a function's result with the GPU, which it must use, and without."""
    with without_gpu():
        on_cpu = compute()

    torch.cuda.reset_peak_memory_stats()
    on_gpu = compute()
    assert torch.cuda.max_memory_allocated() > torch.cuda.memory_allocated()
    return on_gpu, on_cpu


def assert_same(actual: History, expected: History, tolerance: float = 1e-5) -> None:
    """Compare weights, which must also be on the same device, and metrics."""
    torch.testing.assert_close(actual.state_dict(), expected.state_dict(), rtol=0, atol=tolerance)
    for metrics, expected_metrics in zip(actual.versions, expected.versions, strict=True):
        assert metrics == pytest.approx(expected_metrics, rel=10 * tolerance, abs=10 * tolerance)
    for round, expected_round in zip(actual.rounds, expected.rounds, strict=True):
        assert round.train_loss == pytest.approx(expected_round.train_loss, rel=10 * tolerance)


# Tasks


class AlreadyOnGpu(Site):
    """Data, model and class weights that the user has moved."""

    def __init__(self, number: int, rows: int) -> None:
        super().__init__(number, rows)
        self.x = self.x.to(default_device())
        self.y = self.y.to(default_device())
        self.criterion = nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 3.0])).to(default_device())

    def model(self) -> nn.Module:
        return mlp().to(default_device())


class ClassWeights(Site):
    def __init__(self, number: int, rows: int) -> None:
        super().__init__(number, rows)
        self.criterion = nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 3.0]))


class WeightedDice(nn.Module):
    """A criterion with a buffer that needs whole batches."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("weight", torch.tensor([1.0, 2.0, 3.0]))

    def forward(self, output: Tensor, target: Tensor) -> Tensor:
        overlap = (output.softmax(1) * F.one_hot(target, 3)).sum(0)
        return 1 - (self.weight * overlap / (output.softmax(1).sum(0) + 1)).mean()


class CriterionWithBuffer(Site):
    def __init__(self, number: int, rows: int) -> None:
        super().__init__(number, rows)
        self.criterion = WeightedDice()


class CriterionWithGpuTensor(Site):
    def __init__(self, number: int, rows: int) -> None:
        super().__init__(number, rows)
        weight = torch.tensor([1.0, 2.0, 3.0], device=default_device())
        self.criterion = lambda output, target: F.cross_entropy(output * weight, target).sqrt()


class CriterionWithCount(Site):
    """Class 0 is not labelled."""

    def criterion(self, output: Tensor, target: Tensor) -> Tensor:
        return F.cross_entropy(output, target, ignore_index=0)

    def count(self, target: Tensor) -> float:
        return (target.numpy() > 0).sum()


class LossWithCount(CriterionWithCount):
    def loss(self, output: Tensor, target: Tensor) -> Tensor:
        assert output.device.type == target.device.type == default_device()
        return F.cross_entropy(output, target, ignore_index=0, reduction="sum")


TASKS = [
    Site,
    AlreadyOnGpu,
    ClassWeights,
    CriterionWithBuffer,
    CriterionWithGpuTensor,
    CriterionWithCount,
    LossWithCount,
]


def devices_in(task: Site) -> list[torch.device]:
    buffers = task.criterion.buffers() if isinstance(task.criterion, nn.Module) else ()
    return [tensor.device for tensor in (task.x, task.y, *buffers)]


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("kind", TASKS)
def test_a_task_gives_the_results_of_the_cpu_and_stays_where_it_is(kind: type[Site], way: str) -> None:
    def run() -> History:
        tasks = sites(kind)
        devices_before = [devices_in(task) for task in tasks]
        history = simulate(tasks, **SETTINGS, **WAYS[way])
        assert [devices_in(task) for task in tasks] == devices_before
        return history

    on_gpu, on_cpu = on_both(run)
    assert on_gpu.final.keys() == {"loss", "accuracy", "margin"}
    assert_same(on_gpu, on_cpu)


@dataclass
class Fields:
    values: Tensor


class Movable:
    def __init__(self, values: Tensor) -> None:
        self.values = values

    def to(self, device: torch.device) -> Movable:
        self.values = self.values.to(device)
        return self


def values_of(batch: Any) -> Tensor:
    return batch["values"] if isinstance(batch, dict) else batch.values


class Unwrapping(nn.Linear):
    def forward(self, input: Any) -> Tensor:
        return super().forward(values_of(input))


@pytest.mark.release
@pytest.mark.parametrize("how", [{}, {"secure": "ideal"}, {"test": CentralTest(clients=1)}], ids=str)
@pytest.mark.parametrize("container", [dict, Fields, Movable])
def test_inputs_and_targets_may_be_containers(container: Any, how: dict[str, Any]) -> None:
    class Wrapping(Site):
        scores: Any = None

        def model(self) -> nn.Module:
            return Unwrapping(4, 3)

        def collate(self, items: list[Any]) -> Any:
            inputs, target = default_collate(items)
            assert inputs.is_cpu
            return container(values=inputs), container(values=target)

        def loss(self, output: Tensor, target: Any) -> Tensor:
            return F.cross_entropy(output, values_of(target), reduction="sum")

        def metrics(self, output: Tensor, target: Any) -> dict[str, Any]:
            return super().metrics(output, values_of(target))

    on_gpu, on_cpu = on_both(lambda: simulate(sites(Wrapping), **SETTINGS, **how))
    assert "accuracy" in on_gpu.final
    assert_same(on_gpu, on_cpu)


@pytest.mark.release
@pytest.mark.parametrize("inplace", [False, True])
def test_clients_that_train_together_draw_the_dropout_masks_that_they_draw_alone(inplace: bool) -> None:
    class Dropping(Site):
        def model(self) -> nn.Module:
            return nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.4, inplace=inplace), nn.Linear(8, 3))

    callers_state = torch.cuda.get_rng_state()
    together = simulate(sites(Dropping), **SETTINGS, backend="vectorized")
    assert torch.equal(torch.cuda.get_rng_state(), callers_state)
    assert_same(together, simulate(sites(Dropping), **SETTINGS, strategy={"name": "fedavg"}, backend="sequential"))


def test_the_seed_decides_weights_that_are_drawn_on_the_gpu() -> None:
    class DrawingOnGpu(Site):
        def model(self) -> nn.Module:
            return nn.Linear(4, 3, device="cuda")

    callers_state = torch.cuda.get_rng_state()
    first, again, other = (simulate(sites(DrawingOnGpu), rounds=0, seed=seed).state_dict() for seed in (1, 1, 2))
    assert torch.equal(first["weight"], again["weight"])
    assert not torch.equal(first["weight"], other["weight"])
    assert torch.equal(torch.cuda.get_rng_state(), callers_state)


@pytest.mark.release
@pytest.mark.parametrize("way", WAYS)
def test_a_module_that_the_user_holds_returns_to_its_device(way: str) -> None:
    backbone = nn.Linear(4, 8)
    task = Site(0, 40)
    clients = from_arrays(
        task.x, task.y, lambda: nn.Sequential(backbone, nn.Linear(8, 3)), by_feature(task.x, 3), test=0.2
    )

    history = simulate(clients, rounds=1, **WAYS[way])
    assert backbone.weight.is_cpu
    measure_version(clients.task("client-0"), history.model)
    assert backbone.weight.is_cpu

    backbone.cuda()
    simulate(clients, rounds=1, **WAYS[way])
    assert backbone.weight.is_cuda


@pytest.mark.release
def test_clients_are_made_of_arrays_and_a_model_on_the_gpu() -> None:
    task = Site(0, 40)
    model = mlp()

    def run() -> History:
        inputs, targets = task.x.to(default_device()), task.y.to(default_device())
        assert len(by_feature(inputs, 3)) == 3
        clients = from_arrays(inputs, targets, model.to(default_device()), dirichlet(targets, 3, alpha=5), test=0.2)
        return simulate(clients, **SETTINGS, backend="vectorized")

    assert_same(*on_both(run))


# Kinds of round


ROUNDS: dict[str, dict[str, Any]] = {
    "masks": {"secure": "real"},
    "clipped updates": {
        "dp": Dp(mode="central", clip_norm=0.05, noise_multiplier=1e-5),
        "strategy": {"weighting": "uniform"},
    },
    "fedprox": {"strategy": {"name": "fedprox", "mu": 0.5}},
    "scaffold": {"strategy": {"name": "scaffold"}},
    "fednova": {"strategy": {"name": "fednova"}},
    "server momentum": {"strategy": {"server": "SGD", "server_lr": 0.5, "server_options": {"momentum": 0.9}}},
    "median": {"strategy": {"combine": "median"}},
    "stragglers": {"world": {"stragglers": 0.5, "partial": "keep"}},
    "asynchronous": {"world": {"like": "hospitals", "buffered": {"size": 2}}},
}


@pytest.mark.release
@pytest.mark.parametrize("name", ROUNDS)
def test_each_kind_of_round_gives_the_results_of_the_cpu(name: str) -> None:
    assert_same(*on_both(lambda: simulate(sites(), **SETTINGS, **ROUNDS[name])))


@pytest.mark.release
@pytest.mark.parametrize("precision", ["bf16", "fp16"])
def test_mixed_precision_is_close_to_float32(precision: str) -> None:
    class WithoutScores(Site):
        metrics = scores = None  # pyright: ignore[reportAssignmentType]: rounding may change a prediction

    exact = simulate(sites(WithoutScores), **SETTINGS)
    mixed = simulate(sites(WithoutScores), rounds=2, train=SETTINGS["train"] | {"precision": precision})
    assert mixed.final != exact.final
    assert_same(mixed, exact, tolerance=0.02)


@pytest.mark.release
def test_a_resumed_run_ends_with_the_model_of_a_whole_one(tmp_path: Path) -> None:
    def interrupt(round: Any) -> None:
        raise KeyboardInterrupt

    how = SETTINGS | {"strategy": {"name": "scaffold"}, "store": tmp_path}
    with pytest.raises(KeyboardInterrupt):
        simulate(sites(), **how, on_round=interrupt)
    interrupted = interrupted_history()
    assert interrupted is not None

    resumed = simulate(sites(), **how, resume=interrupted.run)
    assert_same(resumed, simulate(sites(), **how))


# Measurements


@pytest.mark.release
@pytest.mark.parametrize("kind", [AlreadyOnGpu, CriterionWithGpuTensor])
def test_a_central_test_gives_the_results_of_the_cpu(kind: type[Site]) -> None:
    on_gpu, on_cpu = on_both(lambda: simulate(sites(kind), **SETTINGS, test=CentralTest(task=kind(9, 20))))
    assert on_gpu.tests[2].keys() == {"loss", "accuracy", "margin"}
    assert on_gpu.tests[2] == pytest.approx(on_cpu.tests[2], rel=1e-4)


@pytest.mark.release
@pytest.mark.parametrize("kind", [Site, AlreadyOnGpu])
def test_baselines_are_those_of_the_cpu(kind: type[Site]) -> None:
    on_gpu, on_cpu = on_both(lambda: simulate(sites(kind), **SETTINGS, baselines=True))
    for trained_at, by_tester in on_cpu.baselines.matrix.items():
        for tested_at, metrics in by_tester.items():
            assert on_gpu.baselines.matrix[trained_at][tested_at] == pytest.approx(metrics, rel=1e-4, nan_ok=True)


@pytest.mark.release
@pytest.mark.parametrize("unit", ["example", "client"])
def test_an_audit_finds_what_it_finds_on_the_cpu(unit: Any) -> None:
    recipe = parse_recipe({"name": "audit", "task": "audit", **SETTINGS})
    on_gpu, on_cpu = on_both(lambda: audit_run(sites(CriterionWithGpuTensor), recipe, unit=unit, canaries=8))
    assert on_gpu.finding == on_cpu.finding
    losses_on_gpu, losses_on_cpu = ([r.train_loss for r in audit.history.rounds] for audit in (on_gpu, on_cpu))
    assert losses_on_gpu == pytest.approx(losses_on_cpu, rel=1e-4)


# Memory and waits


@contextmanager
def free_memory(megabytes: float) -> Generator[None]:
    gc.collect()
    total_bytes = torch.cuda.get_device_properties(0).total_memory
    torch.cuda.set_per_process_memory_fraction((torch.cuda.memory_allocated() + megabytes * 1e6) / total_bytes)
    try:
        yield
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0)


class LargeActivations(Site):
    """An example needs 80 kB in each layer."""

    def model(self) -> nn.Module:
        stretch = nn.Unflatten(1, (1, 4)), nn.Upsample(20_000), nn.Tanh(), nn.AvgPool1d(5_000), nn.Flatten()
        return nn.Sequential(*stretch, nn.Linear(4, 3))


@pytest.mark.release
@pytest.mark.stand_in_gpu
def test_a_central_test_needs_no_more_memory_than_training() -> None:
    with free_memory(megabytes=3):
        on_gpu, on_cpu = on_both(
            lambda: simulate(sites(LargeActivations), **SETTINGS, test=CentralTest(task=LargeActivations(9, 100)))
        )
    assert on_gpu.tests[2] == pytest.approx(on_cpu.tests[2], rel=1e-4)


@pytest.mark.release
@pytest.mark.stand_in_gpu
def test_clients_train_one_after_the_other_if_their_data_does_not_fit_together() -> None:
    class LargeData(Site):
        """A client has 0.8 MB of data, and the model's weights take 0.12 MB."""

        def model(self) -> nn.Module:
            return nn.Linear(10_000, 3)

        def data(self, split: str) -> Any:
            return TensorDataset(self.x.repeat(1, 2_500) / 100, self.y)

    with free_memory(megabytes=2.5):
        on_gpu, on_cpu = on_both(
            lambda: simulate([LargeData(number, 20) for number in range(4)], **SETTINGS, strategy={"name": "fedavg"})
        )
    assert on_gpu.backend == "sequential"
    assert "memory" in on_gpu.unsuited
    assert_same(on_gpu, on_cpu)


@pytest.mark.release
@pytest.mark.stand_in_gpu
def test_vectorized_training_frees_the_gpus_memory_without_the_garbage_collector() -> None:
    simulate(sites(), **SETTINGS, backend="vectorized")  # imports leave cycles that hold their callers
    gc.collect()
    bytes_before = torch.cuda.memory_allocated()
    gc.disable()
    try:
        simulate(sites(), **SETTINGS, backend="vectorized")
        assert torch.cuda.memory_allocated() == bytes_before
    finally:
        gc.enable()


@pytest.mark.release
@pytest.mark.stand_in_gpu
@pytest.mark.parametrize("backend", ["vectorized", "sequential"])
@pytest.mark.parametrize("kind", [Site, ClassWeights, CriterionWithBuffer, CriterionWithCount, LossWithCount])
def test_more_steps_do_not_wait_more_often_for_the_gpu(kind: type[Site], backend: Any) -> None:
    stand_in: Any = torch.stand_in  # pyright: ignore[reportAttributeAccessIssue]: added by the stand-in

    def count_waits(epochs: int) -> int:
        waits_before = stand_in.waits
        simulate(sites(kind), rounds=2, train={"batch_size": 4, "epochs": epochs}, backend=backend)
        return stand_in.waits - waits_before

    assert count_waits(epochs=4) == count_waits(epochs=2)


# Worker processes


@pytest.mark.release
def test_worker_processes_refuse_a_gpu_and_work_when_it_is_hidden() -> None:
    with pytest.raises(OperatorError, match='CUDA_VISIBLE_DEVICES=""'):
        simulate(sites(), backend="processes")

    federation = f"{Path(__file__).parents[1] / 'simulation' / 'tasks.py'}:federation"
    script = f"import murmur; print(murmur.simulate({federation!r}, rounds=1, backend='processes', workers=1).backend)"
    environment = os.environ | {"CUDA_VISIBLE_DEVICES": ""}
    assert subprocess.check_output([sys.executable, "-c", script], env=environment, text=True).strip() == "processes"


def test_a_model_with_tied_weights_comes_back_whole():
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    model[1].weight = model[0].weight
    data = TensorDataset(torch.ones(8, 4), torch.arange(8) % 4)
    task = SimpleNamespace(model=lambda: model, data=lambda split: data, criterion=nn.CrossEntropyLoss())

    simulate([task], rounds=1, backend="sequential")
    assert all(parameter.is_cpu for parameter in model.parameters())
