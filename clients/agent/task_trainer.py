"""Gives each job of a task a trainer with the right code: the installed one, or that which has trained a model."""

import shutil
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Protocol

from murmur.engine.task.job import Cancelled, Job, JobProgress, LeftOut, Result
from murmur.protocol.errors import NotAllowed
from murmur.protocol.evaluation.question import Question, evaluation_question
from murmur.protocol.reasons import Why
from murmur.protocol.row_hashes import write_splits
from murmur.protocol.run_kinds import RunKind

from ..offers.kept_code import Trained
from ..settings import TaskEntry
from .agent_state import AgentState, JobRunner
from .model_code import Setup, folder_of_kept_code, setup_of_training, setups_for, with_files
from .row_selection import RowAgreement, with_selections

OnProgress = Callable[[JobProgress], None]


class ManagedTrainer(JobRunner, Protocol):
    """A trainer that the agent also starts and closes."""

    @property
    def paused_run(self) -> str | None: ...

    def warm(self) -> None: ...

    def close(self) -> None: ...


MakeTrainer = Callable[[str, TaskEntry], ManagedTrainer]


class TaskTrainer:
    """Has the interface of `Trainer`. It keeps the trainer of its last job, until a job needs other code or options."""

    def __init__(self, task: str, site: AgentState, make_trainer: MakeTrainer) -> None:
        self._task = task
        self._site = site
        self._make_trainer = make_trainer
        self._lock = threading.Lock()  # for replacing the trainer
        self._closed = False

        entry = site.settings.tasks[task]
        site.kept_code.keep_files(task, entry)  # it may have trained models under an earlier release
        self._trainer = make_trainer(task, entry)
        self._made_for = self._key_of(Setup(entry))

    def run(self, job: Job, on_progress: OnProgress) -> Result:
        """Run a job. Raises NotAllowed if the site lacks its code, and otherwise as `Trainer.run` does."""
        tasks = self._site.settings.tasks
        if self._task not in tasks:  # it was removed while the job waited
            raise NotAllowed(Why.TASK_MISSING(task=self._task)).without_data()
        entry = tasks[self._task]
        installed = Setup(entry, job.task_options, job.task_sha256)

        if question := evaluation_question(job.custom):
            with self._with_trained_rows(job, question) as evaluation:
                return self._evaluate(question, installed, evaluation, on_progress)

        self._site.kept_code.keep_files(self._task, entry)
        if job.run_kind is not RunKind.TRAINING or job.prepares:
            return self._run_with(installed, job, on_progress)

        setup = setup_of_training(job, self._task, installed, self._site)
        run_job = partial(self._run_with, setup, on_progress=on_progress)
        if job.kind == "inspect":  # with the same rows, a script needs no new start
            return run_job(with_selections(job, self._site.trained_rows.selections_of(job.run)))

        result = RowAgreement(job, self._task, self._site.trained_rows).run(run_job)
        if job.kind != "train":
            return result
        trained = Trained(result.code, entry.options, job.task_options, result.examples)
        self._site.kept_code.note(self._task, job.run, job.round, trained)
        return result

    @contextmanager
    def _with_trained_rows(self, job: Job, question: Question) -> Generator[Job]:
        """Give the first round of an evaluation the rows that have trained each of its models here."""
        files: dict[str, Any] = {}
        try:
            for name, runs in zip(("trained_rows", "trained_rows_against"), question.runs, strict=False):
                if job.round == 1 and (row_sets := [*self._site.trained_rows.of_runs(runs)]):
                    files[name] = job.update.with_name(name)
                    write_splits(files[name], {str(number): rows for number, rows in enumerate(row_sets)})
            yield replace(job, **files)
        finally:
            for file in files.values():
                file.unlink(missing_ok=True)

    def _evaluate(self, question: Question, installed: Setup, job: Job, on_progress: OnProgress) -> Result:
        """Run a round of an evaluation with the first model's code. A second model may need a job of its own."""
        first, *others = setups_for(question, self._task, installed, self._site) or [installed]
        agreement = RowAgreement(job, self._task, self._site.trained_rows)
        if job.round > 1 or all(other == first for other in others):
            return agreement.run(partial(self._run_with, first, on_progress=on_progress))

        file = job.update.with_name("predictions")
        predicted_without: LeftOut | None = None

        def run_both(job: Job) -> Result:
            nonlocal predicted_without
            if job.left_out != predicted_without:  # each change of code starts a trainer
                self._run_with(others[0], replace(job, only_predicts=True, update=file, own=None), on_progress)
                predicted_without = job.left_out
            return self._run_with(first, replace(job, predictions=file), on_progress)

        try:
            return agreement.run(run_both)
        finally:
            file.unlink(missing_ok=True)

    def _run_with(self, setup: Setup, job: Job, on_progress: OnProgress) -> Result:
        with self._lock:
            if self._closed:
                raise Cancelled("the trainer is closed")
            if (key := self._key_of(setup)) != self._made_for:
                self._close_trainer()
                self._trainer = self._make_trainer(self._task, with_files(setup, self._task, self._site))
                self._made_for = key
            trainer = self._trainer

        result = trainer.run(replace(job, task_options=setup.run_options, task_sha256=setup.offer), on_progress)
        return replace(result, code=setup.kept_code) if setup.kept_code else result

    def _key_of(self, setup: Setup) -> tuple[object, ...]:
        """Return all that a trainer is made from."""
        settings = self._site.settings
        return setup.entry.reference, setup.entry.options, setup.kept_code, settings.ranks, settings.trainer

    def warm(self) -> None:
        self._trainer.warm()

    def cancel(self) -> None:
        self._trainer.cancel()

    @property
    def paused_run(self) -> str | None:
        return self._trainer.paused_run

    def free_gpu(self, *, ends_script: bool = False) -> None:
        self._trainer.free_gpu(ends_script=ends_script)

    def close(self) -> None:
        with self._lock:
            self._closed = True
            self._close_trainer()

    def _close_trainer(self) -> None:
        self._made_for = ()
        self._trainer.close()
        shutil.rmtree(folder_of_kept_code(self._site.settings, self._task), ignore_errors=True)
