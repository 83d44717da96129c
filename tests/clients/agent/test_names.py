"""An agent reports short hashes of the names in its data before its first update."""

from pathlib import Path

import numpy as np
import pytest

from murmur.engine.model.files import initial_model
from murmur.engine.session import Session
from murmur.engine.task.job import Job
from murmur.engine.training.loop import run_job
from murmur.protocol.data_names import Fingerprint, FoundNames
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.privacy import Dp
from murmur.protocol.recipes.training import Train

from ..broken_tasks import Ward
from ..coordinator_double import CoordinatorDouble

FOUND = FoundNames(columns=Fingerprint.of("columns", ["age", "bp", "sex"]))
PLAIN = {"require_secure": False}


@pytest.fixture
def talk(tmp_path, identities, party):
    """Let alpha, whose data has names, take part in a plain round, and return what the coordinator has of it."""

    def talk(policy=PLAIN, **terms):
        coordinator = CoordinatorDouble(tmp_path / "coordinator", identities, masked=False, **terms)
        party.policies["alpha"] = policy
        party.trainers["alpha"].names = FOUND.model_dump(mode="json")
        party.talk(coordinator, "alpha")
        assert coordinator.parts["alpha"].complete
        return coordinator.parts["alpha"].names

    return talk


def test_names_are_reported_once_for_each_run_and_again_when_it_is_resumed(talk):
    assert talk() == [FOUND]
    assert talk(round=2) == []
    assert talk(round=2, attempt=2) == [FOUND]


@pytest.mark.parametrize("shares", [False, True])
def test_with_local_differential_privacy_names_leave_only_if_metrics_do(talk, shares):
    assert talk(PLAIN | {"share_metrics": shares}, dp=Dp(mode="local", noise_multiplier=1.0)) == [FOUND] * shares


@pytest.fixture
def job(tmp_path: Path) -> Job:
    initial_model(Ward(), 0, tmp_path / "model")
    return Job(id="a", kind="train", model=tmp_path / "model", update=tmp_path / "update", train=Train(lr=1e-9), mu=0.0,
               metrics=(), seed=0, round=1, client="a", run="run1")  # fmt: skip


def test_a_job_reports_the_names_before_it_trains(job):
    reports = []
    run_job(Ward("named"), job, report=lambda progress: reports.append((progress.names, job.update.exists())))
    assert [report for report in reports if report[0]] == [(FOUND.model_dump(mode="json"), False)]


@pytest.mark.parametrize(
    ("member", "reported"),
    [
        (lambda: {"left_out": np.int64(3)}, [{"left_out": 3, "cut": 0}]),
        (lambda: {"left_out": 0, "cut": 0}, []),
        (["age"], []),
        (lambda: ["age"], []),
        (lambda: {"age": 3}, []),
        (lambda split: {"cut": 3}, []),
        (lambda: 1 / 0, []),
    ],
)
def test_a_job_reports_omitted_examples_and_ignores_another_member_of_that_name(job, member, reported):
    task, reports = Ward(), []
    task.omitted = member
    run_job(task, job, report=lambda progress: reports.append(progress.omitted))
    assert [*filter(None, reports)] == reported


def test_a_site_refuses_splits_that_overlap_in_each_attempt(job):
    task, session = Ward("new split"), Session(enforce=True)
    for _ in range(2):
        with pytest.raises(OperatorError, match="examples in common"):
            run_job(task, job, session=session)
