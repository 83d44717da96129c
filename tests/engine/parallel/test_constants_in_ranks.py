"""Two processes give the result of one for caches and constants, and refuse what they would compute wrongly."""

from dataclasses import replace

import pytest
import torch

from murmur.clients.trainer.trainer import Trainer
from murmur.engine.training.loop import run_job
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.training import Parallel
from tests.gpu.training import make_job, read_update

from .. import constant_tasks
from ..constant_tasks import Variants

pytestmark = pytest.mark.slow
SHARD = Parallel(shard=2)
PIPELINE = Parallel(pipeline=2)


def two_ranks(kind, folder):
    return Trainer(f"{constant_tasks.__file__}:Variants", {"kind": kind}, processes=2, workdir=folder)


@pytest.mark.release
@pytest.mark.parametrize(
    ("kind", "plans"),
    [
        ("rotary", [Parallel(), SHARD, SHARD, PIPELINE]),
        ("persistent statistic", [SHARD]),
        ("shape in metrics", [SHARD]),
        ("penalty in forward", [SHARD]),
        ("right stages", [PIPELINE]),
        ("wrong stages", [SHARD]),
    ],
)
def test_two_ranks_equal_one(kind, plans, tmp_path):
    job = make_job(Variants(kind), tmp_path, batch_size=32)
    expected = run_job(Variants(kind), job)
    expected_update = read_update(job)

    with two_ranks(kind, tmp_path) as trainer:
        for plan in plans:
            result = trainer.run(replace(job, parallel=plan))
            torch.testing.assert_close(read_update(job), expected_update, rtol=1e-4, atol=1e-6)
            assert result.metrics == {name: pytest.approx(pair) for name, pair in expected.metrics.items()}


@pytest.mark.release
@pytest.mark.parametrize(
    ("kind", "plan", "message"),
    [
        ("weights in metrics", SHARD, r"read the model's weights.*compute that part in the model's forward\(\)"),
        ("late penalty", SHARD, "read the model's weights"),
        ("statistic", SHARD, r"changes '0\.shift'.*persistent=True"),
        ("wrong stages", PIPELINE, r"do all that forward\(\) does, or use parallel\.shard"),
    ],
)
def test_a_split_model_refuses_what_it_would_compute_wrongly(kind, plan, message, tmp_path):
    job = replace(make_job(Variants(kind), tmp_path, batch_size=32), parallel=plan)
    with two_ranks(kind, tmp_path) as trainer, pytest.raises(OperatorError, match=message):
        trainer.run(job)


def test_the_test_loss_covers_all_examples_although_the_output_has_a_scale(tmp_path):
    task = Variants("scale")
    job = replace(make_job(task, tmp_path, batch_size=4), kind="evaluate")
    alone = run_job(task, job)
    inputs, target = task.data("test").tensors
    expected = (11 * task.criterion(task.net.cpu()(inputs), target).item(), 11)

    assert alone.metrics["loss"] == pytest.approx(expected)
    with two_ranks("scale", tmp_path) as trainer:
        assert trainer.run(job).metrics["loss"] == pytest.approx(expected)
