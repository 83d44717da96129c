"""DP-SGD on GPUs: the CPU's result, the accounted noise, no waits, and checks that fit into a step's memory."""

import gc
import math
from dataclasses import replace

import pytest
import torch

from murmur.clients.trainer.trainer import Trainer
from murmur.engine.checks import checklist
from murmur.engine.compute.ranks import Ranks
from murmur.engine.session import Session
from murmur.engine.training import dpsgd
from murmur.engine.training.loop import run_job
from murmur.protocol.recipes.privacy import Dp
from tests.gpu import private_tasks
from tests.gpu.private_tasks import Deep, Images, ImagesOnGpu, OneInfinite, Wide
from tests.gpu.training import GPU, counting_waits, make_job, memory_limit, read_update
from tests.gpu.usage import skip_on_one_gpu

pytestmark = pytest.mark.gpu

TOLERANCES = {"fp32": 1e-4, "bf16": 3e-2}


@pytest.fixture
def private_job(tmp_path):
    """Make a job whose batches have all examples, so that only its noise is random."""

    def make(task, *, noise=0.0, **settings):
        job = make_job(task, tmp_path, **({"batch_size": 16, "micro_batch": 5, "steps": 2} | settings))
        return replace(job, dp=Dp(mode="local", clip_norm=0.5, noise_multiplier=noise))

    return make


def update_of(task, job, device=GPU):
    session = Session(Ranks.alone(device))
    run_job(task, job, session=session)
    assert next(session.module.parameters()).device == torch.device(device)
    return read_update(job)


@pytest.fixture(scope="module")
def two_ranks(tmp_path_factory):
    skip_on_one_gpu()
    reference = f"{private_tasks.__file__}:ImagesOnGpu"
    with Trainer(reference, {}, processes=2, workdir=tmp_path_factory.mktemp("ranks")) as trainer:
        yield trainer


@pytest.fixture(params=["one rank", "two ranks"])
def update_on_gpus(request):
    def train(job):
        if request.param == "one rank":
            return update_of(ImagesOnGpu(), job)
        request.getfixturevalue("two_ranks").run(job)
        return read_update(job)

    return train


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("precision", TOLERANCES)
def test_without_noise_the_update_equals_that_of_the_cpu(precision, update_on_gpus, private_job):
    expected = update_of(Images(), private_job(Images()), "cpu")
    update = update_on_gpus(private_job(Images(), precision=precision))
    assert (update - expected).norm() <= TOLERANCES[precision] * expected.norm()


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("precision", TOLERANCES)
def test_a_step_adds_the_accounted_noise_once_and_never_the_same(precision, update_on_gpus, private_job):
    settings = {"precision": precision, "steps": 1}
    exact = update_on_gpus(private_job(Images(), **settings))
    deviation = 0.1 * 2.0 * 0.5 / 16  # learning rate * noise multiplier * clip norm / batch size
    first, second = [
        (update_on_gpus(private_job(Images(), noise=2.0, **settings)) - exact) / deviation for _ in range(2)
    ]

    error = 1 / math.sqrt(len(first))
    assert abs(first.mean()) < 5 * error
    assert abs(first.std() - 1) < 5 * error / math.sqrt(2)
    assert abs((first * second).mean()) < 5 * error


def test_an_example_that_is_not_finite_is_left_out_and_reported_once(private_job, caplog):
    job = private_job(OneInfinite())
    update = update_of(OneInfinite(), job)
    assert [(record.message, record.examples) for record in caplog.records] == [
        ("gradients that are not finite were left out", 2)
    ]
    torch.testing.assert_close(update, update_of(OneInfinite(), job, "cpu"), rtol=0, atol=1e-6)


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("precision", TOLERANCES)
def test_steps_do_not_wait_for_the_device(precision, private_job):
    def count_waits(steps):
        job = private_job(Images(), noise=1.0, precision=precision, steps=steps)
        with counting_waits() as waits:
            update_of(Images(), job)
        return len(waits)

    assert count_waits(steps=4) == count_waits(steps=1)


@pytest.mark.release
@pytest.mark.stand_in_gpu  # a real GPU adds workspaces, and rounds each allocation up
@pytest.mark.parametrize("precision", TOLERANCES)
@pytest.mark.parametrize("micro_batch", [1, 2])
@pytest.mark.parametrize("task", [Deep, Wide])
def test_the_check_fits_into_the_memory_of_a_step(task, micro_batch, precision, private_job, monkeypatch):
    job = private_job(task(), micro_batch=micro_batch, precision=precision, steps=1)
    with monkeypatch.context() as patch:
        patch.setattr(dpsgd, "check_examples", lambda *arguments, **options: False)
        patch.setattr(checklist, "CHECKS", ())
        gc.collect()
        bytes_before = torch.cuda.memory_allocated()
        torch.cuda.reset_peak_memory_stats()
        expected = update_of(task(), job)
        step_bytes = torch.cuda.max_memory_allocated() - bytes_before

    gc.collect()
    with memory_limit(1.02 * step_bytes):
        assert update_of(task(), job).equal(expected)


@pytest.mark.release
@pytest.mark.stand_in_gpu
def test_an_automatic_micro_batch_shrinks_if_the_check_runs_out_of_memory(private_job):
    expected = update_of(Wide(), private_job(Wide(), batch_size=4), "cpu")
    gc.collect()
    with memory_limit(5.8e6):  # enough for one example, but not for the backward pass of two
        update = update_of(Wide(), private_job(Wide(), batch_size=4, micro_batch="auto"))
    torch.testing.assert_close(update, expected, rtol=0, atol=1e-6)
