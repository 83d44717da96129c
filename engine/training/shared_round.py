"""A round at a site in which it adds to a sum for `murmur.shared`."""

from collections.abc import Sequence
from time import monotonic

from murmur.protocol.errors import OperatorError
from murmur.protocol.shared_values import sums_by_column
from murmur.protocol.studies import MIN_PEOPLE

from ..session import Session
from ..shared.name_table import Integers
from ..shared.summands import History, Summand
from ..shared.tasks import sharer_of
from ..task.job import Job, Result
from ..task.task import Task
from .custom_algorithm import EngineSite, custom_algorithm


def shared_round(task: Task, job: Job, session: Session) -> Result:
    """Let the task run until it needs a sum that the version doesn't have, and write its part as the update."""
    started = monotonic()
    algorithm = custom_algorithm(job, task)
    assert algorithm is not None, "it gives the run its kind"
    sharer = sharer_of(task, job.client)
    if sharer is None:
        raise OperatorError("this site's code doesn't call murmur.shared: install the run's code").without_data()

    site = EngineSite(algorithm, job, session, has_model=False)
    earlier_values = site.before["earlier"].numpy().tobytes().decode() if sums_by_column(job.custom) else None
    history = History(job.summed_columns, earlier_values)
    summands: list[Summand] = []

    def next_summand(given: str, totals: Sequence[Integers]) -> Summand:
        summands.append(sharer.next_summand(given, totals, job.disclosure.get("min_people", MIN_PEOPLE), history))
        return summands[-1]

    site.state["next_summand"] = next_summand
    site.work(examples=0)
    is_last = summands[-1].line == 0 and len(site.before["slots"]) > 0  # and not the header of the result
    return Result(
        update=job.update,
        examples=0,
        steps=0,
        metrics={},
        seconds=monotonic() - started,
        contents=site.state["contents"],
        rows=summands[-1].rows(),
        summed_columns=summands[-1].columns if is_last else None,
    )
