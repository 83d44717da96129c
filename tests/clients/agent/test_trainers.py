"""A job never restarts the script of a run that uses its turn."""

from dataclasses import replace
from pathlib import Path

import pytest

from murmur.clients.agent import trainers as trainers_module
from murmur.clients.agent.trainers import MemoryHeld, Trainers
from murmur.clients.trainer.trainer import OutOfMemory, TrainerFailed, WaitingScript
from murmur.engine.task.job import Job, Result
from murmur.protocol.errors import OperatorError
from murmur.protocol.messages import OpenRound
from murmur.protocol.recipes.training import Train

from ..conftest import FakeTrainer

FREE_BYTES = 100
IN_TURN = OpenRound(round=2, attempt=1, uses_turn=True)
PAUSED = OpenRound(round=2, attempt=1)
JOB = Job(
    id="job",
    run="other",
    kind="evaluate",
    model=Path("model"),
    update=Path("update"),
    train=Train(batch_size=8, micro_batch="auto"),
    mu=0.0,
    metrics=(),
    seed=0,
    round=2,
    client="alpha",
)


class Site:
    """A site at which the script of the run "first" waits, with a second trainer for other jobs."""

    def __init__(self) -> None:
        self.answer: OpenRound | None = IN_TURN
        self.trainers = Trainers(lambda _: self.answer)
        self.first, self.second = FakeTrainer(), FakeTrainer()
        self.first.waiting_script = WaitingScript("first", FREE_BYTES)
        for trainer in (self.first, self.second):
            self.trainers.add(trainer)

    def run_other(self) -> Result:
        return self.trainers.run(JOB, lambda: self.second, lambda _: None)

    def run_first(self) -> Result:
        return self.trainers.run(replace(JOB, run="first"), lambda: self.first, lambda _: None)


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> Site:
    monkeypatch.setattr(trainers_module, "available_bytes", lambda: FREE_BYTES)
    return Site()


def test_a_job_that_fits_runs_next_to_the_script_with_whole_batches(site: Site):
    site.run_other()
    assert site.first.waiting_script and site.second.jobs[0].train.micro_batch == 8


def test_the_scripts_next_round_gets_the_memory_of_other_jobs(site: Site):
    assert not site.run_first().findings
    assert (site.first.freed, site.second.freed) == (0, 1)
    assert site.first.jobs[0].train.micro_batch == "auto"


@pytest.mark.parametrize("peak_bytes", [FREE_BYTES + 1, None])
@pytest.mark.parametrize("answer", [IN_TURN, None])
def test_a_job_does_not_start_without_enough_main_memory(site: Site, peak_bytes: int | None, answer: OpenRound | None):
    site.first.waiting_script = WaitingScript("first", peak_bytes)
    site.answer = answer
    with pytest.raises(MemoryHeld, match="first"):
        site.run_other()
    assert site.first.waiting_script and not site.second.jobs


@pytest.mark.parametrize(
    "error",
    [
        OutOfMemory(),
        TrainerFailed(kind="died", killed=True),
        OperatorError("the script has failed before its loop: OutOfMemoryError: CUDA out of memory"),
        TrainerFailed(detail="CUDA error: CUDA-capable device(s) is/are busy or unavailable"),
    ],
)
def test_a_job_that_runs_out_of_memory_waits_instead_of_failing(site: Site, error: Exception):
    site.second.error = error
    with pytest.raises(MemoryHeld, match="first"):
        site.run_other()

    site.first.end_script()
    with pytest.raises(type(error)):
        site.run_other()


def test_another_error_does_not_wait_for_the_script(site: Site):
    site.second.error = TrainerFailed(kind="KeyError")
    with pytest.raises(TrainerFailed):
        site.run_other()


def test_a_paused_run_keeps_its_script_while_there_is_memory(site: Site):
    site.answer = PAUSED
    site.run_other()
    assert site.first.waiting_script and not site.run_first().findings


def test_a_paused_run_gives_up_memory_that_another_needs_and_says_so_once(site: Site):
    site.answer = PAUSED
    site.first.waiting_script = WaitingScript("first", FREE_BYTES + 1)
    assert not site.run_other().findings and site.first.waiting_script is None
    assert [finding.code for finding in site.run_first().findings] == ["DISPLACED"]
    assert not site.run_first().findings


@pytest.mark.parametrize(
    ("answer", "stays", "in_turn"),
    [
        (IN_TURN, True, {"first"}),
        (OpenRound(round=0, attempt=1, uses_turn=True), True, {"first"}),
        (None, True, {"first"}),
        (PAUSED, True, set()),
        (OpenRound(), False, set()),
    ],
)
def test_a_script_stays_until_its_run_has_ended(site: Site, answer: OpenRound | None, stays: bool, in_turn: set[str]):
    site.answer = answer
    site.trainers.review()
    assert (site.first.waiting_script is not None, site.trainers.runs_in_turn()) == (stays, in_turn)
