"""Translates between a round's work and the jobs of its clients."""

from pathlib import Path

from murmur.aggregation.algorithm.base import Algorithm
from murmur.engine.task.job import Job, Result
from murmur.engine.task.updates import metrics_of
from murmur.protocol.messages import Assignment, Kind
from murmur.protocol.metrics import Totals
from murmur.protocol.studies import MIN_PEOPLE

from .base import CohortJob


def make_job(
    client: str, work: CohortJob, update: Path, algorithm: Algorithm | None = None, state_file: Path | None = None
) -> Job:
    """Translate the round's assignment into the engine's job for one client.

    Args:
        update: Where the job writes its update.
        algorithm: The simulation's custom algorithm, if it has one.
        state_file: The client's local state from earlier rounds, if it has any.
    """
    assignment = work.assignment
    return Job(
        id=f"{assignment.id}.{client}",
        kind="train" if assignment.kind is Kind.TRAIN else "evaluate",
        model=work.version,
        update=update,
        train=assignment.train,
        run_lr=assignment.run_lr,
        mu=assignment.mu,
        metrics=assignment.metrics,
        seed=assignment.seed,
        round=assignment.round,
        rounds=assignment.rounds,
        timetable=assignment.run_timetable,
        pooled_examples=assignment.count.examples if assignment.count else 0,
        client=client,
        min_rows=MIN_PEOPLE if assignment.hides_rows_in_sum else 0,
        dp=assignment.dp,
        parallel=assignment.parallel,
        own=state_file,
        algorithm=assignment.algorithm,
        controls=work.controls,
        is_masked=assignment.secure is not None,
        custom=assignment.custom,  # describes the run's custom algorithm, if it runs at sites
        code=algorithm,
    )


def metric_totals(assignment: Assignment, result: Result) -> Totals:
    """Return the requested metrics of a result, as sums and counts."""
    return {name: (total.sum, total.count) for name, total in metrics_of(assignment, result).items()}
