"""The test data of a task that measures on less during a run than at its end, as `volumes` does with patches."""

from dataclasses import replace
from typing import Any

from torch.utils.data import Dataset

from ..checks.checklist import run_checks
from ..session import Session
from ..task.job import Job
from ..task.task import member


def measured_test(session: Session, job: Job) -> tuple[Job, Dataset[Any] | None]:
    """Return the job and the data with which a round measures its version: the final ones, unless it trains."""
    return final_test(session, job) if job.kind == "evaluate" else (job, session.data("test"))


def final_test(session: Session, job: Job) -> tuple[Job, Dataset[Any] | None]:
    """Return the job and the data with which a finished model is measured. All ranks call it.

    A task's `final_split` has one large example for each one of "test", so a micro-batch has only one of them.
    """
    test = session.data("test")
    split = member(session.task, "final_split")
    if test is None or not isinstance(split, str):
        return job, test

    run_checks(session, job, measured=test)  # now, because they take several passes
    one_by_one = job.train.model_copy(update={"micro_batch": 1})
    return replace(job, train=one_by_one), session.data(split)
