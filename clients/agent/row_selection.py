"""Agrees with the trainer on the rows of a run. A result only has training and test rows that the site has recorded.

If the trainer finds others, it returns their hashes instead. The agent then decides which to leave out, and gives it
the job again. It records the others once the trainer has found just these.
"""

import logging
import re
from collections.abc import Callable, Mapping
from dataclasses import replace

from murmur.engine.task.job import Cancelled, Job, Result
from murmur.protocol.errors import OperatorError, PrivacyRefusal
from murmur.protocol.messages import OF_TRAINING, SIGNALS, Assignment
from murmur.protocol.reasons import Why
from murmur.protocol.row_hashes import MAX_ROWS, TEST, TRAIN, UNKNOWN, Rows, read_splits, write_splits
from murmur.protocol.run_kinds import RunKind
from murmur.protocol.training_settings import BATCH_SIZE

from ..site.record import Record
from ..site.trained_rows import Protection, Selection, TrainedRows

log = logging.getLogger(__name__)

MAX_LOOKS = 6  # after which the rows count as different each time
NEARBY_GROUPS = 20  # of `min_rows`; no selection comes close to a set that is smaller by more
_OF_BATCH = re.compile(r"batch|(^|[_.])bs$", re.IGNORECASE)


def with_selections(job: Job, selections: Mapping[str, Selection]) -> Job:
    """Return the job with the rows that it leaves out, and with those that it expects."""
    return replace(
        job,
        left_out={split: each.left_out for split, each in selections.items() if each.left_out},
        row_digests={
            split: None if each.protection is Protection.WITHHELD else each.digest for split, each in selections.items()
        },
    )


def with_one_batch_size(assignment: Assignment, result: Result, record: Record) -> Result:
    """Return a masked job's result, without test metrics if the site has measured its model with another batch size.

    With 101 rows, the means of batch means for the sizes 100 and 200 would give the last row's value.
    """
    is_script = result.arguments is not None
    if (
        not is_script
        or assignment.secure is None
        or assignment.run_kind is not RunKind.TRAINING
        or not assignment.round
    ):
        return result
    arguments = {**assignment.args, **(result.arguments or {})}
    batch_sizes = {name: str(value) for name, value in arguments.items() if _OF_BATCH.search(name)}
    if of_loader := result.settings.get(BATCH_SIZE):  # it may be written into the script
        batch_sizes["loader"] = str(of_loader[0]).removesuffix(".0")
    first = record.first_batch_sizes(assignment.model, batch_sizes)
    if all(first[name] == batch_sizes[name] for name in first.keys() & batch_sizes.keys()):
        return result
    facts = {"run": assignment.run, "version": assignment.round - 1}
    log.warning("this model gets no metrics, because the site has measured it with another batch size", extra=facts)
    return _without_test_metrics(result)


def _without_test_metrics(result: Result) -> Result:
    of_training = {name: total for name, total in result.metrics.items() if name in (*OF_TRAINING, *SIGNALS)}
    return replace(result, metrics=of_training)


class RowAgreement:
    """Runs one job. With masks, each split's rows differ from all earlier ones by the policy's group, or not at all."""

    def __init__(self, job: Job, task: str, record: TrainedRows) -> None:
        self._job = job
        self._task = task
        self._record = record
        self._selections = record.selections_of(job.run)
        self._expected: dict[str, Rows] = {}  # the selections of this job, which the trainer has yet to find
        self._if_unselectable: dict[str, Rows] = {}  # all rows of the splits that only leave some out as a precaution

    def run(self, run_job: Callable[[Job], Result]) -> Result:
        """Return the job's result. Raises PrivacyRefusal if a few rows have changed, and can't be left out."""
        for _ in range(MAX_LOOKS):
            try:
                result = self._look(run_job)
            except Exception as error:  # the code may fail because rows are missing
                if not self._if_unselectable or isinstance(error, Cancelled) or getattr(error, "killed", False):
                    raise
                for split in [*self._if_unselectable]:
                    self._give_up(split)
                continue
            if not result.has_other_rows:
                return self._finish(result)
            for split, rows in self._found_rows().items():
                self._decide(split, rows)
        raise OperatorError("the task has other rows each time that they are read: seed its generator").without_data()

    def _look(self, run_job: Callable[[Job], Result]) -> Result:
        job = with_selections(self._job, self._selections)
        if not job.left_out or not self._expected:
            return run_job(job)

        file = job.update.with_name("expected_rows")
        try:
            write_splits(file, self._expected)
            return run_job(replace(job, expected_rows=file))
        finally:
            file.unlink(missing_ok=True)

    def _found_rows(self) -> dict[str, Rows]:
        try:
            found = read_splits(self._job.update)
        except (OSError, ValueError) as error:  # offered code may write anything
            raise OperatorError("the trainer has not listed its rows").without_data() from error
        self._job.update.unlink()
        return found

    def _decide(self, split: str, found: Rows) -> None:
        selection = self._selections.get(split, Selection())
        if not selection.left_out:
            self._select(split, found)
        elif split in self._expected:
            self._give_up(split)
        else:  # the data has changed during the run
            del self._selections[split]

    def _select(self, split: str, rows: Rows) -> None:
        least = self._least(split)
        if not least:
            return self._keep(split, rows, Protection.NONE)
        if split == UNKNOWN:
            return self._keep(split, rows, Protection.UNKNOWN)

        from murmur.privacy import row_changes  # imports numpy

        sizes = range(rows.examples - NEARBY_GROUPS * least, rows.examples + least + 1)
        if rows.owners:  # a person may have any number of rows
            sizes = range(MAX_ROWS)
        earlier = self._record.of_size(sizes, split)
        of_task = self._record.of_size(sizes, split, self._task)
        left_out = row_changes.rows_to_leave_out(rows, earlier, least, of_task=of_task)
        protection = Protection.HASHED if rows.content else Protection.COUNTED
        if (
            not left_out
            and row_changes.may_hide_a_correction(rows, of_task)
            and not row_changes.is_new_split(rows, of_task, self._record.of_other_splits(split, self._task), least)
        ):
            left_out = row_changes.rows_at_random(rows, least, earlier, least)
            if rows.without(left_out).count_people() < least:
                left_out, protection = [], Protection.COUNTED
            else:
                self._if_unselectable[split] = rows

        remaining = rows.without(left_out)
        is_too_small = remaining.count_people() < least
        if is_too_small and split == TRAIN:
            raise PrivacyRefusal("policy_min_people", Why.ROUND_TOO_SMALL(n=least))
        if is_too_small and self._job.run_kind is RunKind.TRAINING and (split == TEST or left_out):
            return self._keep(split, rows, Protection.WITHHELD)
        self._keep(split, remaining, protection, tuple(left_out))

    def _least(self, split: str) -> int:
        return self._job.min_rows if split == TRAIN else self._job.min_test_rows

    def _keep(self, split: str, rows: Rows, protection: Protection, left_out: tuple[int, ...] = ()) -> None:
        self._selections[split] = Selection(rows.digest, left_out, protection)
        self._expected[split] = rows

    def _give_up(self, split: str) -> None:
        """Do without a split whose rows can't be left out."""
        if split in self._if_unselectable:  # five or more have changed, which is never refused
            return self._keep(split, self._if_unselectable.pop(split), Protection.COUNTED)
        if split == TRAIN or self._job.run_kind is not RunKind.TRAINING:
            raise PrivacyRefusal("policy_min_people", Why.FEW_ROWS_CHANGED(n=self._least(split)))
        self._keep(split, Rows(0), Protection.WITHHELD)

    def _finish(self, result: Result) -> Result:
        job = self._job
        if job.min_rows and result.examples and TRAIN not in self._selections:  # a Flower app reads its data itself
            self._select(TRAIN, Rows(result.examples))
            if self._selections[TRAIN].left_out:
                self._give_up(TRAIN)

        for split, rows in self._expected.items():
            self._record.add(job.run, self._task, split, rows, self._selections[split])
            self._log(split, self._selections[split])
        if job.min_rows and TRAIN in self._selections:
            self._record.give_name(self._selections[TRAIN].digest, job.run)
        if all(selection.protection is not Protection.WITHHELD for selection in self._selections.values()):
            return result
        return _without_test_metrics(result)

    def _log(self, split: str, selection: Selection) -> None:
        facts = {"run": self._job.run, "split": split, "min_people": self._least(split)}
        if selection.left_out:
            facts["left_out"] = len(selection.left_out)
            log.warning("this run leaves out rows, because only a few have changed since an earlier one", extra=facts)
        if selection.protection is Protection.WITHHELD:
            log.warning("this run gets no metrics, because they would show a few test rows", extra=facts)
        if selection.protection in (Protection.COUNTED, Protection.UNKNOWN):
            log.warning("Murmur can't compare all rows, so a change of a few may show in this run", extra=facts)
