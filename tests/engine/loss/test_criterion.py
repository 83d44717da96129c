"""Tasks with a script's criterion, compared with the script's own loop."""

from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from murmur.clients.trainer.trainer import Trainer
from murmur.engine.data.sampling import epoch_order
from murmur.engine.loss.criterion import criterion_of, recognize_torch_loss
from murmur.engine.loss.objective import Objective
from murmur.engine.model.files import initial_model, map_tensors, read_model
from murmur.engine.session import Session
from murmur.engine.task.error_text import headline
from murmur.engine.task.job import Job
from murmur.engine.task.task import load_task
from murmur.engine.training.loop import run_job
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.training import Parallel, Train
from murmur.protocol.tensors import read_layout

pytestmark = pytest.mark.slow

FILE = Path(__file__).parents[1] / "criterion_tasks.py"
ADD_UP = ["Table", "Plain", "Smooth", "Method", "Binary", "Scans", "MaskedCounted"]
WHOLE = ["OverlapByImage", "Masked", "Cox", "Contrast", "Overlap", "Both"]


@pytest.fixture
def job(tmp_path: Path):
    def make(name: str, **train) -> Job:
        initial_model(load_task(f"{FILE}:{name}", {}), 7, tmp_path / "model")
        settings = Train(**{"batch_size": 16, "epochs": 3, "lr": 0.5, "precision": "fp32", **train})
        return Job(id="job", kind="train", model=tmp_path / "model", update=tmp_path / "update", train=settings, mu=0.0,
                   metrics=("loss", "c_index", "spread"), seed=3, round=1, client="north")  # fmt: skip

    return make


def script(name: str, job: Job) -> dict[str, torch.Tensor]:
    """The weight changes of the script's loop."""
    task = load_task(f"{FILE}:{name}", {})
    criterion, module = criterion_of(task), task.model()
    read_model(module, job.model)
    before = {n: t.clone() for n, t in module.state_dict().items()}
    optimizer = torch.optim.SGD(module.parameters(), lr=job.train.lr)
    inputs, target = task.data("train").tensors
    for epoch in range(job.train.epochs):
        for batch in epoch_order(job, epoch, len(inputs)).split(job.train.batch_size):
            optimizer.zero_grad()
            criterion(module(inputs[batch]), target[batch]).backward()
            optimizer.step()
    return {n: t - before[n] for n, t in module.state_dict().items()}


def apart(job: Job, expected: dict[str, torch.Tensor]) -> float:
    update = map_tensors(job.update, read_layout(job.update))
    assert max(float(t.abs().max()) for t in expected.values()) > 0.01
    return max(float((update[n] - t).abs().max()) for n, t in expected.items())


@pytest.mark.release
@pytest.mark.parametrize("micro_batch", [0, 5])
@pytest.mark.parametrize("name", ADD_UP + WHOLE)
@pytest.mark.also_on_gpu
def test_one_process_trains_as_the_script(name, micro_batch, job):
    told, session = job(name, micro_batch=micro_batch), Session()
    run_job(load_task(f"{FILE}:{name}", {}), told, session=session)
    assert session.objective.needs_whole_batch == (name in WHOLE)
    assert apart(told, script(name, told)) <= 5e-6  # an H200 rounds to 2.5e-6


@pytest.mark.release
@pytest.mark.parametrize("micro_batch", [0, 3])
@pytest.mark.parametrize("name", ["Table", "Scans", "Cox", "Contrast", "Both"])
def test_two_processes_train_as_the_script(name, micro_batch, job, tmp_path):
    told = job(name, micro_batch=micro_batch)
    with Trainer(f"{FILE}:{name}", {}, processes=2, workdir=tmp_path) as trainer:
        trainer.run(told)
    assert apart(told, script(name, told)) <= 2e-6


@pytest.mark.release
@pytest.mark.parametrize("micro_batch", [0, 3])
def test_a_model_in_shards_trains_as_the_script(micro_batch, job, tmp_path):
    told = replace(job("Cox", micro_batch=micro_batch), parallel=Parallel(shard=2))
    with Trainer(f"{FILE}:Cox", {}, processes=2, workdir=tmp_path) as trainer:
        trainer.run(told)
    assert apart(told, script("Cox", told)) <= 2e-6


@pytest.mark.release
@pytest.mark.parametrize("plan", [{"tensor": 2}, {"pipeline": 2}])
def test_ranks_that_see_the_same_examples_are_refused_whole_batches(plan, job, tmp_path):
    told = replace(job("Cox"), parallel=Parallel(**plan))
    with (
        Trainer(f"{FILE}:Cox", {}, processes=2, workdir=tmp_path) as trainer,
        pytest.raises(OperatorError, match="all examples of a batch together"),
    ):
        trainer.run(told)


@pytest.mark.release
def test_dropout_is_the_same_in_both_passes_of_a_whole_batch(job):
    """Otherwise the gradient would belong to other outputs than the loss; a dropout rate of 0 would hide the error."""
    told = job("Cox", micro_batch=5)
    run_job(load_task(f"{FILE}:Cox", {"dropout": 0.5}), told)
    first = map_tensors(told.update, read_layout(told.update))
    first = {n: t.clone() for n, t in first.items()}
    run_job(load_task(f"{FILE}:Cox", {"dropout": 0.5}), told)
    assert apart(told, first) == 0


def test_a_criterion_that_cannot_be_a_mean_is_refused():
    class Trains:
        criterion = nn.Linear(1, 1)

    class Sum:
        criterion = nn.CrossEntropyLoss(reduction="sum")

    with pytest.raises(OperatorError, match="parameters that train"):
        criterion_of(Trains())
    with pytest.raises(OperatorError, match='reduction="sum"'):
        criterion_of(Sum())


class AsLoss:
    """The file's task with its criterion as `loss`."""

    def __init__(self, name: str) -> None:
        self._task = load_task(f"{FILE}:{name}", {})
        self.loss, self.criterion, self.count = criterion_of(self._task), None, None
        self.model, self.data = self._task.model, self._task.data


@pytest.mark.matrix(at_most=2)
@pytest.mark.parametrize("name", ["Table", "Plain", "Binary", "Scans", "Cox", "Contrast", "Overlap", "Both"])
@pytest.mark.also_on_gpu
def test_a_mean_called_loss_is_refused_with_advice(name, job):
    with pytest.raises(OperatorError, match=r"looks like a mean.*Call it `criterion`"):
        run_job(AsLoss(name), job(name))


def test_a_sum_with_a_penalty_is_not_a_mean(job):
    """The penalty is 100 times as large as the sum, and independent of the batch size."""
    task = AsLoss("Plain")
    task.loss = lambda output, target: nn.functional.cross_entropy(output, target, reduction="sum") + 1000
    run_job(task, job("Plain"))


def test_a_sum_that_compares_examples_trains_in_whole_batches(job, caplog):
    task = AsLoss("Contrast")
    mean = task.loss
    task.loss = lambda output, target: mean(output, target) * len(output)
    run_job(task, job("Contrast"))
    assert not caplog.messages


@pytest.mark.also_on_gpu
def test_a_count_may_be_any_number(job):
    """Compared with the same task written with `loss` and `count`: weights that sum to less than one."""
    weight = torch.tensor([0.02, 0.3])
    task, told = AsLoss("Table"), job("Table", micro_batch=5)
    task.loss = nn.CrossEntropyLoss(weight=weight, reduction="sum")
    task.count = lambda target: weight[target].sum()
    run_job(task, told)
    assert apart(told, script("Table", told)) <= 2e-6


@pytest.mark.parametrize(
    ("criterion", "target", "count"),
    [
        (lambda o, t: F.cross_entropy(o.flatten(0, 1), t.flatten(0, 1)), torch.rand(4, 3, 5).softmax(-1), 12),
        (lambda o, t: F.binary_cross_entropy(torch.sigmoid(o[:, 0]), t[:, 0].float()), torch.ones(4, 3, 5).long(), 20),
        (partial(F.cross_entropy, ignore_index=1), torch.tensor([[0, 1, 2, 0, 0], [1, 1, 1, 1, 2]]).repeat(2, 1), 10),
    ],
    ids=["class probabilities, reshaped", "one column", "ignored labels"],
)
def test_a_known_loss_is_divided_as_torch_does(criterion, target, count):
    output, found = torch.randn(4, 3, 5), recognize_torch_loss(criterion)
    assert found is not None and found.count(target) == count
    assert torch.allclose(found.total(output, target) / count, criterion(output, target))


@pytest.mark.parametrize(
    "criterion",
    [
        lambda o, t: F.mse_loss(o, t) + F.l1_loss(o, t),
        lambda o, t: F.mse_loss(o[0], t[0]),
        lambda o, t: F.mse_loss(t, o),
        lambda o, t: F.mse_loss(o, t.view_as(o)),
        lambda o, t: (o - t).square().mean(),
    ],
)
def test_other_criteria_are_not_known(criterion):
    assert recognize_torch_loss(criterion) is None


@pytest.mark.filterwarnings("ignore:Using a target size")  # torch's warning, which is easily missed
@pytest.mark.parametrize(
    ("kind", "loss"),
    [
        ("loss", lambda output, target: ((output - target) ** 2).sum()),
        ("criterion", lambda output, target: ((output - target) ** 2).mean()),
        ("criterion", nn.MSELoss()),
        ("criterion", nn.L1Loss()),
    ],
)
def test_a_loss_over_every_pair_of_output_and_target_is_refused(kind, loss, job):
    """Outputs of shape [B, 1] minus targets of shape [B] are B times B differences."""
    task = AsLoss("Binary")
    task.loss = None
    setattr(task, kind, loss)
    with pytest.raises(OperatorError, match=r"each output with every target.*output is \[8, 1\], the target \[8\]"):
        run_job(task, job("Binary"))


def test_a_model_that_returns_losses_only_in_training_gets_advice():
    objective = Objective(SimpleNamespace(loss=lambda output, target: sum(output.values())))
    with torch.no_grad(), pytest.raises(AttributeError) as raised:
        objective.loss([{"boxes": torch.zeros(1, 4)}], [])
    assert "write train(context)" in headline(raised.value)


def test_class_weights_count_labels_that_are_bytes():
    weighted = recognize_torch_loss(nn.CrossEntropyLoss(weight=torch.tensor([1.0, 5.0]), ignore_index=255))
    assert weighted.count(torch.tensor([0, 1, 1, 255], dtype=torch.uint8)) == 11
