"""Unusual criteria and models train as in a plain loop, and the checks before training leave no trace."""

import copy
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

from murmur import simulate
from murmur.clients.trainer.trainer import Trainer
from murmur.engine.model import side_effects
from murmur.engine.session import Session
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.training import Parallel
from tests.engine import penalty_tasks
from tests.engine.penalty_tasks import AsksForTheDevice, BuiltInModel, MeasuresWeights, Penalty, Taught
from tests.gpu.training import make_job, train
from tests.gpu.usage import skip_on_one_gpu

pytestmark = [pytest.mark.slow, pytest.mark.also_on_gpu]

FEATURES = torch.randn(8, 4, generator=torch.Generator().manual_seed(0))
CLASSES = torch.tensor([1, 0, 0, 0, 0, 0, 0, 1])


def assert_step_equals_a_plain_one(model, criterion, *, count=None, backend="auto", **settings):
    expected = copy.deepcopy(model)
    criterion(expected(FEATURES), CLASSES).backward()
    torch.optim.SGD(expected.parameters(), lr=0.5).step()

    task = SimpleNamespace(
        model=lambda: model,
        data=lambda split: TensorDataset(FEATURES, CLASSES),
        criterion=criterion,
        count=count,
    )
    history = simulate([task], rounds=1, backend=backend, train={"lr": 0.5, "batch_size": 8, **settings})
    torch.testing.assert_close(history.state_dict(), dict(expected.state_dict()))


def penalized_weights(steps):
    task = Penalty()
    features, classes = task.data("train").tensors
    optimizer = torch.optim.SGD(task.net.parameters(), lr=0.1)
    for _ in range(steps):
        optimizer.zero_grad()
        task.criterion(task.net(features), classes).backward()
        optimizer.step()
    return dict(task.net.state_dict())


@pytest.mark.release
@pytest.mark.parametrize("backend", ["auto", "sequential"])
def test_each_simulated_client_penalizes_the_weights_that_it_trains(backend):
    history = simulate([Penalty() for _ in range(3)], rounds=2, train={"lr": 0.1}, backend=backend)
    torch.testing.assert_close(history.state_dict(), penalized_weights(steps=2))


@pytest.mark.release
def test_the_metrics_of_each_simulated_client_read_the_weights_of_the_version():
    history = simulate([MeasuresWeights() for _ in range(3)], rounds=2, train={"lr": 1.0})
    assert history.final["size"] == pytest.approx(float(history.state_dict()["0.weight"].norm()))


@pytest.mark.release
@pytest.mark.parametrize("make_task", [Penalty, BuiltInModel])
def test_models_that_simulated_clients_hold_are_on_the_cpu_afterwards(make_task):
    tasks = [make_task() for _ in range(3)]
    simulate(tasks, rounds=1)
    assert all(parameter.is_cpu for task in tasks for parameter in task.net.parameters())


@pytest.mark.parametrize("make_task", [AsksForTheDevice, Taught])
def test_the_device_of_a_weight_and_the_weights_of_other_networks_are_no_penalty(make_task):
    session = Session()
    train(make_task(), session)
    assert not session.checked.traits.reads_weights


@pytest.mark.release
@pytest.mark.parametrize(
    ("task", "plan", "message"),
    [
        ("Penalty", Parallel(), r"set processes = 1, or .* count\(target\)"),
        ("BuiltInModel", Parallel(shard=2), "leave these settings at 1"),
    ],
)
def test_processes_refuse_a_penalty_that_they_would_compute_wrongly(task, plan, message, tmp_path):
    skip_on_one_gpu()
    job = replace(make_job(Penalty(), tmp_path), parallel=plan)
    trainer = Trainer(f"{penalty_tasks.__file__}:{task}", {}, processes=2, workdir=tmp_path)
    with trainer, pytest.raises(OperatorError, match=message):
        trainer.run(job)


@pytest.mark.release
@pytest.mark.parametrize(("task", "processes"), [("Penalty", 1), ("Counted", 2), ("BuiltInModel", 2)])
def test_the_remedies_for_a_penalty_give_the_step_of_a_plain_loop(task, processes, tmp_path):
    if processes > 1:
        skip_on_one_gpu()
    job = make_job(Penalty(), tmp_path)
    with Trainer(f"{penalty_tasks.__file__}:{task}", {}, processes=processes, workdir=tmp_path) as trainer:
        trainer.run(job)
    before = penalized_weights(steps=0)
    after = {name: before[name] + change for name, change in load_file(job.update).items()}
    torch.testing.assert_close(after, penalized_weights(steps=1))


def test_a_buffer_that_two_layers_share_stays_one():
    model = nn.Sequential(nn.BatchNorm1d(4), nn.BatchNorm1d(4))
    model[1].running_mean = model[0].running_mean

    task = SimpleNamespace(model=lambda: model, data=Penalty().data, criterion=nn.CrossEntropyLoss())
    assert train(task, Session()).update.norm() > 0
    assert model[0].running_mean is model[1].running_mean


@pytest.mark.release
@pytest.mark.parametrize("backend", ["auto", "sequential"])
def test_a_count_that_does_not_add_up_over_micro_batches_gives_the_mean(backend):
    def count_events(target):
        return max(1, int(target.sum()))

    def per_event(output, target):
        return (output[:, 0].logsumexp(0) - output[:, 0] * target).sum() / count_events(target)

    assert_step_equals_a_plain_one(nn.Linear(4, 2), per_event, count=count_events, backend=backend, micro_batch=2)


class Spectrum(nn.Linear):
    def forward(self, features):
        return torch.fft.fft(super().forward(features))


@pytest.mark.release
def test_complex_outputs_of_micro_batches_have_gradients():
    assert_step_equals_a_plain_one(Spectrum(4, 3), lambda output, target: output.abs().std(), micro_batch=2)


@pytest.mark.release
def test_weights_are_restored_after_a_check_if_buffers_make_the_model_too_large_to_copy(monkeypatch):
    model = Spectrum(4, 3)
    model.register_buffer("table", torch.zeros(10))
    monkeypatch.setattr(side_effects, "SMALL", 20)  # enough for the 15 parameters, but not with the buffer

    def criterion(output, target):
        return F.cross_entropy(output.real, target)

    assert_step_equals_a_plain_one(model, criterion, micro_batch=2)
