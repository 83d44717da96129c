"""Agrees with the trainer on the rows of a run. A job only trains on rows that are in the site's record.

If the trainer finds others, it returns their hashes instead. The agent then decides which to leave out, records the
rest, and gives it the job again.
"""

import logging
from collections.abc import Callable
from dataclasses import replace

from murmur.engine.task.job import Job, Result
from murmur.protocol.errors import OperatorError
from murmur.protocol.row_hashes import Rows, read_rows

from ..site.trained_rows import Selection, TrainedRows

log = logging.getLogger(__name__)

MAX_LOOKS = 5  # after which the rows count as different each time
NEARBY_GROUPS = 20  # of `min_rows`; no selection comes close to a set that is smaller by more


def train_on_recorded_rows(job: Job, run_job: Callable[[Job], Result], record: TrainedRows) -> Result:
    """Run a training's job. With `job.min_rows`, its rows differ from all earlier ones by so many, or not at all."""
    selection = record.selection_of(job.run)
    whole: Rows | None = None  # the site's data, if this job has seen it without a selection
    for _ in range(MAX_LOOKS):
        result = run_job(replace(job, left_out=selection.left_out, rows_digest=selection.digest))
        if not result.has_other_rows:
            if job.min_rows:
                record.give_name(selection.digest, job.run)
            return result

        found_rows = _found_rows(job)
        if not selection.left_out:
            whole = found_rows
            selection = _select(job, found_rows, record)
        elif found_rows == whole:
            log.warning("a few rows have changed, and Murmur can't leave any out of this data", extra={"run": job.run})
            selection = record.add(job.run, found_rows, left_out=(), is_protected=True)
        else:  # the data has changed during the run
            selection = Selection()

    log.warning("the training rows differ each time that they are read, so none is left out", extra={"run": job.run})
    return run_job(replace(job, row_key=""))


def _select(job: Job, rows: Rows, record: TrainedRows) -> Selection:
    from murmur.privacy.row_changes import rows_to_leave_out  # imports numpy

    left_out: list[int] = []
    if job.min_rows and rows.content:
        earlier_sets = record.of_size(len(rows.hashes) - NEARBY_GROUPS * job.min_rows, len(rows.hashes) + job.min_rows)
        left_out = rows_to_leave_out(rows, earlier_sets, job.min_rows)
    if not left_out:
        return record.add(job.run, rows, left_out, is_protected=job.min_rows > 0)

    facts = {"run": job.run, "left_out": len(left_out), "examples": rows.examples, "min_people": job.min_rows}
    log.warning("this run leaves out rows, because only a few have changed since an earlier one", extra=facts)
    return record.add(job.run, rows.without(left_out), left_out, is_protected=True)


def _found_rows(job: Job) -> Rows:
    try:
        (rows,) = read_rows(job.update)
    except (OSError, ValueError) as error:  # offered code may write anything
        raise OperatorError("the trainer has not listed its rows").without_data() from error
    job.update.unlink()
    return rows
