"""Runs an assignment's job: in its turn, within the site's hours, and charged to the site's privacy ledger."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from murmur.engine.task.job import Cancelled, Job, JobProgress, Result
from murmur.privacy.dp.local_training import training_event
from murmur.protocol.data_names import FoundNames
from murmur.protocol.errors import MurmurError
from murmur.protocol.messages import Assignment, Kind, Progress
from murmur.protocol.omitted import Omitted

from ..site.policy import withholds_unprotected
from ..trainer.trainer import TrainerFailed
from .agent_state import AgentState, JobRunner, coarse_progress
from .availability import RETRY_S
from .failure_report import full_error_text
from .heartbeat import Heartbeat
from .jobs import make_job
from .work_folders import ResumableWork

log = logging.getLogger(__name__)

TURN_S = 0.2  # between two checks whether the site's hours have begun

JobEvent = Result | FoundNames | Omitted | Exception


class Training:
    """The job of one assignment. Call `run` in its own thread, `pause` and `cancel` from any other.

    Attributes:
        ledger_charge: The training's number in the site's privacy ledger, once it has been charged.
        contents: What its update has, in words, if the job says so.
    """

    def __init__(
        self,
        assignment: Assignment,
        *,
        site: AgentState,
        work: ResumableWork,
        heartbeat: Heartbeat,
        ended: threading.Event,
        on_event: Callable[[JobEvent], None],
    ) -> None:
        """Prepare the job, which stops waiting when `ended` is set. `on_event` gets its reports, then its outcome."""
        self.ledger_charge: int | None = None
        self.contents = ""
        self._assignment = assignment
        self._site = site
        self._work = work
        self._heartbeat = heartbeat
        self._ended = ended
        self._on_event = on_event
        self._has_local_dp = assignment.dp.mode == "local"

        self._running_lock = threading.Lock()
        self._running_trainer: JobRunner | None = None
        self._paused_for_hours = False
        self._job_began_at = 0.0
        self._reported_step = 0

    def run(self, trainer: JobRunner, model: Path) -> None:
        """Get the job's result, and pass it or its error to `on_event`. `model` is as for `make_job`.

        A result that an earlier conversation left on disk is reused. With local differential privacy, metrics are
        withheld unless the site's policy shares them, because no noise protects them.
        """
        assignment = self._assignment
        withholds_metrics = withholds_unprotected(assignment, self._site.settings.policy)
        try:
            job = make_job(assignment, self._site, self._work, model)
            if withholds_metrics and assignment.kind is Kind.EVALUATE:
                result = Result(update=None, examples=0, steps=0, metrics={}, seconds=0.0)
            else:
                result = self._work.result() or self._run_when_possible(trainer, job)
            if result is None:  # the conversation has ended
                return

            if self._has_local_dp and assignment.kind is Kind.TRAIN and self.ledger_charge is None:
                # The result is reused from an earlier attempt, so look up its charge.
                earlier_charge = self._site.ledger.newest_charge(assignment)
                self.ledger_charge = earlier_charge or self._reserve_privacy(result.examples)
            if withholds_metrics:
                result = replace(result, metrics={})
            self.contents = result.contents
            self._on_event(result)
        except Exception as error:
            self._on_event(error)

    def pause(self) -> None:
        """Stop the job if it runs. It continues from its last checkpoint when the site works again."""
        with self._running_lock:
            if self._running_trainer is not None:
                self._paused_for_hours = True
                self._running_trainer.cancel()

    def cancel(self) -> None:
        """Stop the job if it runs. Set `ended` first, so that it does not start afterwards."""
        with self._running_lock:
            if self._running_trainer is not None:
                self._running_trainer.cancel()

    def _run_when_possible(self, trainer: JobRunner, job: Job) -> Result | None:
        """Queue the job and return its result, or None if the conversation ends first.

        The job is queued again after a pause outside the site's hours, and after an error in the site's data that
        its staff can fix. Other errors are raised.
        """
        assignment = self._assignment
        site = self._site
        while not self._ended.is_set():
            if assignment.run in site.reporter.left_runs:  # outside the queue, which the last rounds still need
                self._ended.wait(TURN_S)
                continue
            try:
                with site.turns.queued(assignment) as is_first:
                    return self._run_in_turn(trainer, job, is_first)
            except MurmurError as error:
                self._heartbeat.progress = Progress(phase="waiting")
                if isinstance(error, Cancelled) and self._paused_for_hours:
                    log.info(
                        "training paused", extra={"assignment": assignment.id, "checkpoint": self._work.has_checkpoint}
                    )
                    continue
                if not site.reporter.waits_after(assignment.run, error):
                    raise
                log.warning(
                    "waiting for this site's data", extra={"assignment": assignment.id, "why": full_error_text(error)}
                )
                site.record.explain(assignment.id, full_error_text(error))
                self._ended.wait(RETRY_S)
        return None

    def _run_in_turn(self, trainer: JobRunner, job: Job, is_first: Callable[[], bool]) -> Result | None:
        """Wait for the job's turn, run it, and store its result. Return None if the conversation ends first.

        `is_first` waits briefly, and returns whether the job is at the head of its queue.

        With local differential privacy, the training is charged to the site's ledger before it starts.
        """
        assignment = self._assignment
        if not self._wait_for_turn(is_first):
            return None
        try:
            self._site.current_progress = Progress(phase="waiting")
            with self._running_lock:
                if self._ended.is_set():
                    return None
                self._running_trainer = trainer
                self._paused_for_hours = False

            # An earlier conversation about this assignment may just have finished the job.
            if (result := self._work.result()) is not None:
                return result

            if assignment.task not in self._site.settings.studies:  # a study's sums run alongside a training
                if self._site.last_trainer not in (None, trainer):
                    self._site.last_trainer.free_gpu()  # otherwise, another task's model would stay there
                self._site.last_trainer = trainer

            self._job_began_at = time.monotonic()
            # The privacy cost depends on the number of examples.
            if self._has_local_dp and assignment.kind is Kind.TRAIN:
                # An "inspect" job only counts them. The training then refuses any other number than `expected`.
                examples = trainer.run(replace(job, kind="inspect"), self._on_progress).examples
                self.ledger_charge = self._reserve_privacy(examples)
                job = replace(job, expected=examples)
            result = self._run_with_restart(trainer, job)

            took_s = round(time.monotonic() - self._job_began_at, 2)
            log.info("training done", extra={"assignment": job.id, "steps": result.steps, "took_s": took_s})
            self._site.reporter.clear_wait(assignment.run)
            self._work.keep(result)
            self._site.record.add_measurement(assignment, result)
            return result
        finally:
            with self._running_lock:
                self._running_trainer = None

    def _wait_for_turn(self, is_first: Callable[[], bool]) -> bool:
        """Wait until the job is first in its queue and the site may work. Return False if the conversation ends."""
        while True:
            is_behind = not is_first()  # waits briefly itself
            if not is_behind and not self._site.reporter.site_wait():
                return True
            if self._ended.wait(0 if is_behind else TURN_S):
                return False
            current_job = self._site.current_progress
            self._heartbeat.progress = Progress(phase="waiting", step=current_job.step, steps=current_job.steps)

    def _reserve_privacy(self, examples: int) -> int:
        """Charge a training to the site's ledger and return the charge's number, or raise PrivacyRefusal."""
        assignment = self._assignment
        settings = self._site.settings
        dataset = settings.tasks[assignment.task].dataset
        self._site.ledger.note_examples(assignment.task, dataset, examples)
        event = training_event(assignment.train, assignment.dp, examples)
        return self._site.ledger.reserve(assignment, dataset, event, settings.policy)

    def _run_with_restart(self, trainer: JobRunner, job: Job) -> Result:
        """Run the job. If something else kills one of its processes, continue from the last checkpoint.

        That repeats as long as each try gets further, so a job may be longer than its scheduler's time limit.
        """
        furthest_step = -1
        while True:
            try:
                return trainer.run(job, self._on_progress)
            except TrainerFailed as error:
                can_restart = self._work.has_checkpoint or self._is_launched
                if not error.killed or not can_restart or self._reported_step <= furthest_step or self._ended.is_set():
                    raise
                furthest_step = self._reported_step
                log.warning("a rank was killed", extra={"assignment": self._assignment.id, "why": error.detail})

    @property
    def _is_launched(self) -> bool:
        """Whether the trainer starts through a command: the site's launcher, or the sandbox of offered code."""
        settings = self._site.settings
        return bool(settings.trainer.launcher) or self._assignment.task in settings.open_tasks

    def _on_progress(self, progress: JobProgress) -> None:
        if progress.names is not None:
            self._on_event(FoundNames.model_validate(progress.names))  # before the result, and so before the update
            return
        if progress.omitted is not None:
            self._on_event(Omitted.model_validate(progress.omitted))
            return

        self._reported_step = step = progress.step
        steps = progress.steps
        self._site.reporter.clear_wait(self._assignment.run)
        if self._assignment.secure is not None:  # exact steps would reveal the number of examples
            step, steps = coarse_progress(step, steps, time.monotonic() - self._job_began_at)
        self._site.current_progress = self._heartbeat.progress = Progress(phase="training", step=step, steps=steps)
