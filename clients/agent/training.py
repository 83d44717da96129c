"""Runs a round's job: in its turn, within the site's hours, and charged to the site's privacy ledger."""

import logging
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from murmur.engine.task.job import Cancelled, Job, JobProgress, Result
from murmur.engine.task.local_state import round_of
from murmur.privacy.dp.accounting import PrivacyEvent
from murmur.privacy.dp.local_training import training_event
from murmur.protocol.availability import Wait
from murmur.protocol.data_names import FoundNames
from murmur.protocol.errors import MurmurError
from murmur.protocol.messages import Kind, Progress
from murmur.protocol.omitted import Omitted
from murmur.protocol.preparation import prepared_run

from ..site.policy import refuse_without_noise, withholds_unprotected
from ..trainer.trainer import TrainerFailed
from .agent_state import AgentState, JobRunner, coarse_progress, still_working
from .availability import RETRY_S
from .disk_space import is_disk_full
from .failure_report import full_error_text
from .jobs import make_job
from .row_selection import with_one_batch_size
from .trainers import MemoryHeld
from .work_folders import ResumableWork, belongs_to_round

log = logging.getLogger(__name__)

MACHINE_SETBACKS = 3  # tries that get no further; machines without a shared folder begin at the first step each time

TURN_S = 0.2  # between two checks whether the site's hours have begun, or a script has freed its memory

JobEvent = Result | FoundNames | Omitted | Exception


class Follower(NamedTuple):
    """The callbacks of a conversation that waits for a job. `on_event` gets the job's reports, then its outcome."""

    on_event: Callable[[JobEvent], None]
    on_progress: Callable[[Progress], None]


class Training:
    """The job of one round, in its own thread. It needs no connection, and any number of attempts may follow it.

    Attributes:
        assignment: The first that asked for it.
        outcome: The job's result or error; None until it has one.
        ledger_charge: The training's number in the site's privacy ledger, once it has been charged.
        downloading: Held while a file is downloaded to its folder.
    """

    def __init__(self, site: AgentState, work: ResumableWork) -> None:
        self.work = work
        self.assignment = work.facts.assignment
        self.outcome: Result | Exception | None = None
        self.progress = Progress(phase="waiting")
        self.ledger_charge: int | None = None
        self.downloading = threading.Lock()
        self._site = site
        self._spends_privacy = self.assignment.dp.mode == "local" and self.assignment.kind is Kind.TRAIN

        self._lock = threading.Lock()
        self._followers: list[Follower] = []
        self._thread: threading.Thread | None = None
        self._ended = threading.Event()
        self._running_trainer: JobRunner | None = None
        self._is_paused = False
        self._job_began_at = 0.0
        self._progress_at = time.monotonic()
        self._warned_of_silence_since: float | None = None
        self._reported_step = 0
        self._last_counted = Progress(phase="training")

    @property
    def is_running(self) -> bool:
        return self._thread is not None and self.outcome is None

    @property
    def may_be_stalled(self) -> bool:
        """Whether the job has been without progress for so long that the coordinator may have given up on it."""
        return self.is_running and time.monotonic() - self._progress_at > self.assignment.patience_s

    def follow(self, follower: Follower) -> None:
        """Pass on what the job has reported so far, and from now on all that follows."""
        with self._lock:
            self._followers.append(follower)
            follower.on_progress(self.progress)
            for event in (self.work.facts.names, self.work.facts.omitted, self.outcome):
                if event is not None:
                    follower.on_event(event)

    def unfollow(self, follower: Follower) -> None:
        with self._lock:
            self._followers = [other for other in self._followers if other is not follower]

    def start(self, trainer: JobRunner, model: Path) -> None:
        """Start the job, unless it has started before. `model` is as for `make_job`."""
        self.start_with(lambda: self._train(trainer, model))

    def start_with(self, compute: Callable[[], Result | None]) -> None:
        """Start a function instead of the job. It is not called if an earlier agent has left a result on disk."""
        with self._lock:
            if self._thread is None and not self._ended.is_set():
                name = f"train {self.assignment.id}"
                self._thread = threading.Thread(target=self._run, args=(compute,), name=name, daemon=True)
                self._thread.start()

    def pause(self) -> None:
        """Stop the job if it runs. It continues from its last checkpoint as soon as the site may work."""
        with self._lock:
            if self._running_trainer is not None:
                self._is_paused = True
                self._running_trainer.cancel()

    def stop(self) -> None:
        """End the job, and wait for that. Its files stay."""
        with self._lock:
            self._ended.set()
        while self._thread is not None and self._thread.is_alive():
            self.pause()
            self._thread.join(1.0)

    def discard(self) -> None:
        """End the job and delete its files. If its update was never sent, it has cost no privacy."""
        self.stop()
        self.work.delete()
        if self._spends_privacy or self.ledger_charge is not None:
            charge = self.ledger_charge if self._thread else self._site.ledger.newest_charge(self.assignment)
            if charge is not None:
                self._site.ledger.release(charge)

    def _run(self, compute: Callable[[], Result | None]) -> None:
        try:
            with self._site.models.holding(self.assignment):
                result = self.work.result() or compute()
            if result is None:  # it was stopped
                return
            if self._spends_privacy and self.ledger_charge is None:  # an earlier agent has trained it
                earlier_charge = self._site.ledger.newest_charge(self.assignment)
                self.ledger_charge = earlier_charge or self._reserve_privacy(result.examples)
            if result.noise and self.ledger_charge is None:  # likewise
                self.ledger_charge = self._site.ledger.newest_charge(self.assignment) or self._charge_script(result)
            self._announce(result)
            self.work.settle(result)
        except Exception as error:
            self._announce(error)

    def _train(self, trainer: JobRunner, model: Path) -> Result | None:
        assignment = self.assignment
        job = make_job(assignment, self._site, self.work, model)
        if assignment.kind is Kind.EVALUATE and withholds_unprotected(assignment, self._site.settings.policy):
            return Result(update=None, examples=0, steps=0, metrics={}, seconds=0.0)
        if belongs_to_round(assignment):
            self.work.facts.state_round = round_of(job.own)
        self.work.local_state.unlink(missing_ok=True)  # it may be a link to an adopted state
        with self._site.local_state.holding(job.own):
            return self._run_when_possible(trainer, job)

    def _announce(self, event: JobEvent) -> None:
        with self._lock:
            match event:
                case FoundNames():
                    self.work.facts.names = event
                case Omitted():
                    self.work.facts.omitted = event
                case _:
                    self.outcome = event
            for follower in self._followers:
                follower.on_event(event)

    def _show(self, progress: Progress) -> None:
        with self._lock:
            if progress != self.progress:
                self._progress_at = time.monotonic()
            self.progress = progress
            for follower in self._followers:
                follower.on_progress(progress)

    def _run_when_possible(self, trainer: JobRunner, job: Job) -> Result | None:
        """Queue the job and return its result, or None if it is stopped first.

        The job is queued again after a pause outside the site's hours, after a wait for memory, and after an error that
        the site's staff can fix: in its data, or a full disk. Other errors are raised.
        """
        assignment = self.assignment
        site = self._site
        while not self._ended.is_set():
            if assignment.run in site.reporter.left_runs:  # outside the queue, which the last rounds still need
                self._ended.wait(TURN_S)
                continue
            site.disk.wait_to_train(assignment, self.work, job.own, self._ended.wait)
            try:
                with site.turns.queued(assignment) as is_first:
                    return self._run_in_turn(trainer, job, is_first)
            except MemoryHeld as held:
                self._wait_for_memory(held.run)
            except MurmurError as error:
                if self._ended.is_set():
                    return None
                self._show(Progress(phase="waiting"))
                if isinstance(error, Cancelled) and self._is_paused:
                    log.info(
                        "training paused", extra={"assignment": assignment.id, "checkpoint": self.work.has_checkpoint}
                    )
                    continue
                if not site.reporter.waits_after(assignment.run, error):
                    raise
                message = "waiting for disk space" if is_disk_full(error) else "waiting for this site's data"
                log.warning(message, extra={"assignment": assignment.id, "why": full_error_text(error)})
                site.record.explain(assignment.id, full_error_text(error))
                self._ended.wait(RETRY_S)
        return None

    def _run_in_turn(self, trainer: JobRunner, job: Job, is_first: Callable[[], bool]) -> Result | None:
        """Wait for the job's turn, run it, and store its result. Return None if it is stopped first.

        `is_first` waits briefly, and returns whether the job is at the head of its queue.

        With local differential privacy, the training is charged to the site's ledger before it starts.
        """
        assignment = self.assignment
        if not self._wait_for_turn(is_first):
            return None
        try:
            with self._lock:
                if self._ended.is_set():
                    return None
                self._running_trainer = trainer
                self._is_paused = False

            self._job_began_at = time.monotonic()
            # The privacy cost depends on the number of examples.
            if self._spends_privacy:
                # An "inspect" job only counts them. The training then refuses any other number than `expected`.
                examples = trainer.run(replace(job, kind="inspect"), self._on_progress).examples
                self.ledger_charge = self._reserve_privacy(examples)
                job = replace(job, expected=examples)
            result = self._run_with_restart(trainer, job)
            if result.noise:
                self.ledger_charge = self._charge_script(result)
            elif assignment.trains_model and result.steps and not self._spends_privacy:
                refuse_without_noise(self._site.settings.policy)

            took_s = round(time.monotonic() - self._job_began_at, 2)
            log.info("training done", extra={"assignment": job.id, "steps": result.steps, "took_s": took_s})
            self._site.reporter.clear_wait(assignment.run)
            result = with_one_batch_size(assignment, result, self._site.record)
            self.work.keep(result)
            self._site.record.add_measurement(assignment, result)
            return result
        finally:
            with self._lock:
                self._running_trainer = None

    def _wait_for_turn(self, is_first: Callable[[], bool]) -> bool:
        """Wait until the job is first in its queue and the site may work. Return False if it is stopped."""
        while True:
            is_behind = not is_first()  # waits briefly itself
            if not is_behind and not self._site.reporter.site_wait():
                return True
            if self._ended.wait(0 if is_behind else TURN_S):
                return False
            self._show(Progress(phase="waiting"))

    def _wait_for_memory(self, holder: str) -> None:
        """Wait until the script of the run `holder` has ended or may be ended, or until the job is stopped."""
        log.info("waiting for memory", extra={"assignment": self.assignment.id, "held_by": holder})
        self._show(Progress(phase="waiting"))
        with self._site.reporter.waiting(self.assignment.run, Wait.memory_held(holder)):
            while holder in self._site.trainers.runs_in_turn() and not self._ended.is_set():
                self._ended.wait(TURN_S)

    def _reserve_privacy(self, examples: int) -> int:
        """Charge a training to the site's ledger and return the charge's number, or raise PrivacyRefusal."""
        assignment = self.assignment
        settings = self._site.settings
        dataset = settings.tasks[assignment.task].dataset
        self._site.ledger.note_examples(assignment.task, dataset, examples)
        event = training_event(assignment.train, assignment.dp, examples)
        return self._site.ledger.reserve(assignment, dataset, event, settings.policy)

    def _charge_script(self, result: Result) -> int:
        """Do the same for a script's training with Opacus, of which nothing has left the site yet."""
        settings = self._site.settings
        event = PrivacyEvent.from_json(result.noise or {})
        if not event.noise_multiplier:
            refuse_without_noise(settings.policy)
        self._site.ledger.charge_missed_of_script(self.assignment.task, event)
        return self._site.ledger.reserve(
            self.assignment, settings.tasks[self.assignment.task].dataset, event, settings.policy
        )

    def _run_with_restart(self, trainer: JobRunner, job: Job) -> Result:
        """Run the job. If something else kills one of its processes, continue from the last checkpoint.

        That repeats as long as each try gets further, so a job may be longer than its scheduler's time limit.
        """
        furthest_step = -1
        setbacks = 0
        allowed_setbacks = MACHINE_SETBACKS if self._site.settings.machines else 0
        while True:
            try:
                return trainer.run(job, self._on_progress)
            except TrainerFailed as error:
                can_restart = self.work.has_checkpoint or self._is_launched
                setbacks += self._reported_step <= furthest_step
                if not error.killed or not can_restart or setbacks > allowed_setbacks or self._ended.is_set():
                    raise
                furthest_step = max(furthest_step, self._reported_step)
                log.warning("a rank was killed", extra={"assignment": self.assignment.id, "why": error.detail})

    @property
    def _is_launched(self) -> bool:
        """Whether ranks start elsewhere: on further machines, through a launcher, or in the sandbox of offers."""
        settings = self._site.settings
        return bool(settings.machines or settings.trainer.launcher) or self.assignment.task in settings.open_tasks

    def _on_progress(self, progress: JobProgress) -> None:
        if progress.names is not None:
            self._announce(FoundNames.model_validate(progress.names))  # before the result, and so before the update
            return
        if progress.omitted is not None:
            self._announce(Omitted.model_validate(progress.omitted))
            return

        if progress.output:
            self._site.outputs.add(prepared_run(self.assignment.run) or self.assignment.run, progress.output)
            return
        if progress.waits_at:
            self._warn_if_it_hangs(progress.waits_at)
            return
        if not progress.step and not progress.steps:
            self._show_that_it_works()
            return

        if not self._reported_step:  # the job has read its files, so the disk is idle
            threading.Thread(target=self._site.local_state.sync, args=(self.assignment.run,), daemon=True).start()
        self._reported_step = step = progress.step
        steps = progress.steps
        self._site.reporter.clear_wait(self.assignment.run)
        if self.assignment.secure is not None:  # exact steps would reveal the number of examples
            step, steps = coarse_progress(step, steps, time.monotonic() - self._job_began_at)
        self._last_counted = Progress(phase="training", step=step, steps=steps, device=progress.device)
        self._show(self._last_counted)

    def _warn_if_it_hangs(self, place: str) -> None:
        """Name the line at which the job stands, before the coordinator may drop the site."""
        silent_s = time.monotonic() - self._progress_at
        if silent_s > self.assignment.patience_s * 0.75 and self._warned_of_silence_since != self._progress_at:
            self._warned_of_silence_since = self._progress_at
            log.warning("the training does no work and may hang: %s", place)

    def _show_that_it_works(self) -> None:
        """Keep the site in its round while the job counts no steps."""
        if time.monotonic() - self._progress_at < self.assignment.patience_s / 5:
            return
        self._show(still_working(self.progress, self._last_counted))
