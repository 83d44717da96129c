"""The checks before a training fit into the GPU memory that its steps need."""

import gc
from dataclasses import replace

import pytest
import torch

from murmur import simulate
from murmur.algorithms.feddyn import FedDyn
from murmur.clients.trainer.trainer import Trainer
from murmur.engine.compute.ranks import Ranks
from murmur.engine.session import Session
from murmur.protocol.recipes.training import Parallel
from tests.gpu import memory_tasks
from tests.gpu.memory_tasks import Deep, FrozenFeatures, Language, LanguageWithCriterion, Wide
from tests.gpu.training import GPU, assert_alike, make_job, memory_limit, read_update, train

# Only the stand-in's memory is exact. A real GPU adds workspaces and rounds each allocation up to a block.
pytestmark = [pytest.mark.gpu, pytest.mark.stand_in_gpu]


def peak_bytes(task, session, **settings):
    torch.cuda.reset_peak_memory_stats()
    train(task, session, steps=1, **settings)
    return torch.cuda.max_memory_allocated()


def peaks_with_and_without_checks(task, **settings):
    """Return the peaks of a session's first job, which runs the checks, and of its second, above the memory in use."""
    gc.collect()
    in_use = torch.cuda.memory_allocated()
    session = Session(Ranks.alone(GPU))
    return [peak_bytes(task, session, **settings) - in_use for _ in range(2)]


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("precision", ["fp32", "bf16"])
@pytest.mark.parametrize("micro_batch", [1, 2, 4])
@pytest.mark.parametrize("task", [Language, Deep, Wide])
def test_the_checks_take_no_more_memory_than_the_steps(task, micro_batch, precision, caplog):
    with_checks, without_checks = peaks_with_and_without_checks(task(), micro_batch=micro_batch, precision=precision)
    assert with_checks <= 1.02 * without_checks
    assert not caplog.records


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("settings", [{}, {"mu": 0.1, "precision": "fp16", "clip_norm": 1.0}], ids=str)
def test_a_job_frees_its_optimizer_without_the_garbage_collector(settings):
    task = Wide()
    session = Session(Ranks.alone(GPU))
    train(task, session, steps=1)
    gc.collect()
    in_use = torch.cuda.memory_allocated()

    gc.disable()
    try:
        train(task, session, steps=1, optimizer="Adam", **settings)
        assert torch.cuda.memory_allocated() - in_use < 10_000
    finally:
        gc.enable()


@pytest.mark.release
def test_a_check_that_needs_two_examples_is_skipped_if_only_one_fits(caplog):
    task = LanguageWithCriterion()
    _, step_bytes = peaks_with_and_without_checks(task, micro_batch=1)
    expected = train(task, "cpu", steps=1)
    assert not caplog.records

    gc.collect()
    with memory_limit(1.02 * step_bytes), caplog.at_level("INFO"):
        assert_alike(train(task, steps=1, micro_batch=1), expected)
    assert "the parts of a batch give the step of the whole, because there is too little memory" in caplog.text


@pytest.mark.release
@pytest.mark.parametrize("room", [1.02, 1.1, 1.2, 1.4, 1.6])
def test_a_check_that_runs_out_of_memory_leaves_the_weights_as_they_were(room):
    _, step_bytes = peaks_with_and_without_checks(FrozenFeatures(), micro_batch=1)
    gc.collect()
    session = Session(Ranks.alone(GPU))
    with memory_limit(room * step_bytes):
        actual = train(FrozenFeatures(), session, steps=1, micro_batch=1)

    assert any("too little memory" in finding.said for finding in session.findings.findings) or room > 1.2
    assert_alike(actual, train(FrozenFeatures(), "cpu", steps=1))


@pytest.mark.release
def test_micro_batches_shrink_for_an_algorithm_with_its_own_work_too():
    def weights(**train):
        history = simulate([Deep()], algorithm=FedDyn(), rounds=1, train={"batch_size": 8, "steps": 1, **train})
        return history.state_dict()

    expected = weights()
    gc.collect()
    with memory_limit(5e6):
        torch.testing.assert_close(weights(micro_batch="auto"), expected)


@pytest.mark.release
@pytest.mark.parametrize("plan", [Parallel(), Parallel(shard=2)], ids=["ddp", "shard"])
def test_two_ranks_rehearse_with_no_more_examples_than_a_micro_batch(plan, tmp_path):
    job = replace(make_job(Deep(), tmp_path, steps=1, micro_batch=1), parallel=plan)
    with Trainer(f"{memory_tasks.__file__}:DeepIn3Mb", {}, processes=2, workdir=tmp_path) as trainer:
        trainer.run(job)
    torch.testing.assert_close(read_update(job), train(Deep(), "cpu", steps=1).update, rtol=1e-4, atol=1e-6)
