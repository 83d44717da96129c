"""A task in a trainer's process, which runs its jobs and knows the code that it was loaded from."""

import logging
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from murmur.protocol.data_names import NAME_KINDS
from murmur.protocol.errors import NoTrainingData, OperatorError, ValuesMissing
from murmur.protocol.preparation import prepared_run
from murmur.protocol.recipes.choices import DEFAULTS, Choices
from murmur.protocol.recipes.profile import TaskProfile
from murmur.protocol.row_sketch import RowSketch
from murmur.protocol.run_kinds import RunKind
from murmur.protocol.task_references import names_script

from ..compute.devices import CPU
from ..compute.ranks import Ranks
from ..compute.watchdog import watchdog
from ..data.review import review_data
from ..data.sources import read
from ..inspect.extra_calls import count_training_examples
from ..inspect.profile import profile_of
from ..inspect.written_settings import site_report, whole_report
from ..left_out_rows import leave_out
from ..local.passes import pace_of
from ..model.files import initial_model
from ..session import Session
from ..shared.tasks import sharer_of
from ..task.job import Job, JobProgress, LeftOut, Result
from ..task.kind import TaskKind, is_script, kind_of
from ..task.task import load_task, sibling_files, task_imports
from ..task.task_code import CODE_HAS_CHANGED, discard_bytecode, is_one_file, task_code
from ..training.loop import announce_names, run_job

log = logging.getLogger(__name__)

_imported_code: dict[str, str] = {}  # by reference: the code that this process has imported


class TaskRunner:
    """A task with its data and its model, which consecutive jobs reuse."""

    def __init__(self, ranks: Ranks, reference: str, options: Mapping[str, Any], shared: Mapping[str, Any]) -> None:
        """Load a task with the site's `options` and the recipe's `shared` ones.

        Raises:
            OperatorError: The task can't be loaded, or this process has imported another version of its modules.
        """
        self._code = task_code(reference)
        has_changed = _imported_code.get(reference, self._code) != self._code
        if has_changed and not is_one_file(reference):
            raise OperatorError(CODE_HAS_CHANGED).without_data()
        _imported_code[reference] = self._code

        self._reference = reference
        self._rank = ranks.rank
        if not names_script(reference):
            ranks.start_device()
        discard_bytecode(reference)
        self._ranks = ranks
        self._load_task = partial(load_task, reference, options, shared)
        self._last_run = ""
        self._start_task(left_out={})

    def _start_task(self, left_out: LeftOut) -> None:
        """Create the task, which does without these rows."""
        ranks = self._ranks
        self._left_out = left_out
        self._task = self._load_task()
        leave_out(self._task, left_out)
        if is_script(self._task):
            code = self._code.partition(":")[0] if names_script(self._reference) else ""
            self._task.show_output()
            self._task.serve_rank(gpu=ranks.device.index, code=code)
            ranks = replace(ranks, device=CPU)  # a second context on the GPU would cost memory, or exclude the script's
        self._session = Session(ranks, enforce=True)  # refuses data that violates the task's contract

    def run(self, job: Job, report: Callable[[JobProgress], None] | None, stop: Callable[[], bool] | None) -> Result:
        """Run a job, and return its result with the name of the code. Raises Cancelled if `stop` returns True."""
        with watchdog(self._rank, report):
            result = self._run(job, report, stop)
        if not is_script(self._task):
            return result
        self._task.end_if_idle()
        has_ended = job.kind == "evaluate" and not job.holds_end and not result.has_other_rows
        is_paused = bool(prepared_run(job.run)) or (not has_ended and job.run_kind is RunKind.TRAINING)
        result = self._task.with_observations(result)
        return replace(result, has_paused_script=is_paused, script_peak_bytes=self._task.peak_bytes())

    def _run(self, job: Job, report: Callable[[JobProgress], None] | None, stop: Callable[[], bool] | None) -> Result:
        imported_before = sibling_files(self._reference)
        if job.left_out != self._left_out:
            self._end_task()
            self._start_task(job.left_out)
        if is_script(self._task) and not prepared_run(job.run):  # the run's own start computes its values
            self._task.rehearse(job.run_kind is not RunKind.TRAINING)
            self._task.compare_weights(job.prepares and job.may_compare)
        if is_script(self._task) and job.round > 1 and job.run_kind is RunKind.TRAINING:
            self._task.continue_for(job.timetable.epochs_in(job.rounds), job.train.epochs)
        if is_script(self._task) and job.run != self._last_run:  # each run shows its own warnings
            self._session.findings.findings.clear()
        self._last_run = job.run

        if job.prepares:
            result = self._prepare(job)
            self._announce_names(job, report)
        else:
            try:
                result = run_job(self._task, job, session=self._session, report=report, stop=stop)
            except OperatorError:  # other codes may be why the model doesn't fit
                self._announce_names(job, report)
                raise
            if self._rank == 0 and _adds_training_data(job, result):
                result = replace(result, rows=self._sketch_rows(job, result.examples).model_dump_json())

        # A module that the job imported first is of the files as they are now.
        if sibling_files(self._reference) - imported_before and task_code(self._reference) != self._code:
            raise OperatorError(CODE_HAS_CHANGED).without_data()
        return replace(result, code=self._code, findings=tuple(self._session.findings.findings))

    def _announce_names(self, job: Job, report: Callable[[JobProgress], None] | None) -> None:
        """Let the sites compare a script's names as early as it knows them. A training's own round does that too."""
        if is_script(self._task) and self._task.is_at_loop() and job.run_kind is RunKind.TRAINING and self._rank == 0:
            review = review_data(self._task, read(self._task, "train"), None)
            announce_names(review.found_names(NAME_KINDS), report)

    def _end_task(self) -> None:
        if is_script(self._task):
            self._task.close()
        self._session.release_model()

    def _sketch_rows(self, job: Job, examples: int) -> RowSketch:
        if kind_of(self._task) is TaskKind.WORKER:  # it reads its data itself
            return RowSketch(rows=examples)
        return RowSketch.of_hashes(self._session.loaded.rows("train", job.row_key))

    def _prepare(self, job: Job) -> Result:
        """Count the training examples, or write a run's first model. Say what the agent needs before it sends that."""
        result = Result(update=None, examples=0, steps=0, metrics={}, seconds=0.0)
        try:
            self._use_values(job)
            if job.kind == "count":
                return replace(result, examples=self._count_examples(job))
            self._read_data(job)
            needs_comparison = self._write_first_model(job)
            if needs_comparison:
                job.require_comparison()
        except ValuesMissing:
            if not job.may_lack_values:
                raise
            return replace(result, lacks_values=True)
        return self._with_reports(replace(result, update=job.update, needs_comparison=needs_comparison), job)

    def _use_values(self, job: Job) -> None:
        """Give the code the run's shared values, so that those of the site's own data stay out of the model's file."""
        if sharer := sharer_of(self._task, job.client):
            sharer.use_values(job.shared or "")

    def _count_examples(self, job: Job) -> int:
        if is_script(self._task):
            return self._task.prepare(min_people=_min_people(job), waits_for_count=True, columns=job.summed_columns)
        examples = count_training_examples(job.client, self._task)
        if examples is None:
            raise NoTrainingData().without_data()
        return examples

    def _read_data(self, job: Job) -> None:
        """Let code that may lack shared values ask for them."""
        if is_script(self._task):
            self._task.use_pace(pace_of(job))
            self._task.prepare(min_people=_min_people(job), waits_for_count=False, columns=job.summed_columns)
        elif sharer_of(self._task):
            with task_imports(self._task):
                self._task.data("train")

    def _write_first_model(self, job: Job) -> bool:
        """Return whether the model needs a comparison. Other ranks only start a script, whose DDP needs them."""
        if self._rank != 0:
            if is_script(self._task):
                self._task.model()
            return False

        initial_model(self._task, job.seed, job.update)
        return job.random_only and getattr(self._task, "public_weights", False) is not True

    def _with_reports(self, result: Result, job: Job) -> Result:
        """Add the task's own settings, if they are known. All ranks do this, because its code may wait for them."""
        has_default_metrics = list(job.metrics) == DEFAULTS["metrics"]
        choices = Choices(chosen={} if has_default_metrics else {"metrics": job.metrics})
        try:
            profile = self._profile(choices.with_chosen({"seed": job.seed}), job)
            written = site_report(profile, self._reference)
            whole = whole_report(profile, self._reference)
        except Exception as error:  # the first round reports it, if it matters
            log.info("the task's own settings are not known", extra={"why": type(error).__name__})
            return result
        return replace(result, task_report=written.model_dump_json(), whole_report=whole.model_dump_json())

    def _profile(self, choices: Choices, job: Job) -> TaskProfile:
        try:
            return profile_of(self._task, choices)
        except Exception:
            if not is_script(self._task):
                raise
        # A script whose validation fails still has its epochs, on which the rounds of all sites depend.
        return profile_of(self._task, choices.with_chosen({"metrics": job.metrics}))


def _adds_training_data(job: Job, result: Result) -> bool:
    """Return whether a job's result goes into a masked sum whose training examples the site's journal compares."""
    is_compared = job.run_kind in (RunKind.TRAINING, RunKind.SCANS) and job.dp.mode != "local"
    return job.is_masked and is_compared and job.kind == "train" and result.examples > 0


def _min_people(job: Job) -> int:
    """Return the site's smallest group, if a script that lacks a shared value may wait for it; otherwise 0."""
    return job.disclosure.get("min_people", 0) if job.may_lack_values else 0
