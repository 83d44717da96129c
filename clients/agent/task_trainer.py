"""Gives each job of a task a trainer with the right code: the installed one, or that which has trained a model."""

import shutil
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

from murmur.engine.task.job import Cancelled, Job, LeftOut, Result
from murmur.protocol.errors import NotAllowed
from murmur.protocol.evaluation.question import Question, evaluation_question
from murmur.protocol.reasons import Why
from murmur.protocol.row_hashes import write_splits
from murmur.protocol.run_kinds import RunKind

from ..offers.kept_code import Trained
from ..settings import TaskEntry
from ..trainer.trainer import script_run_of
from .agent_state import AgentState
from .code_copy import folder_of_kept_code, with_files
from .model_code import Setup, setup_of_training, setups_for
from .row_selection import RowAgreement, with_selections
from .trainers import ManagedTrainer, OnProgress

MakeTrainer = Callable[[str, TaskEntry], ManagedTrainer]


class _Made(NamedTuple):
    """A trainer, all that it is made from, and the folder for its kept code."""

    trainer: ManagedTrainer
    key: tuple[object, ...]
    folder: Path


class TaskTrainer:
    """Keeps a trainer for each run whose script waits, and one for other jobs until they need other code or options."""

    def __init__(self, task: str, site: AgentState, make_trainer: MakeTrainer) -> None:
        self._task = task
        self._site = site
        self._make_trainer = make_trainer
        self._lock = threading.Lock()  # for replacing the trainers
        self._closed = False

        entry = site.settings.tasks[task]
        site.kept_code.keep_files(task, entry)  # it may have trained models under an earlier release
        self._made: tuple[_Made, ...] = ()
        self._make(Setup(entry))

    def run(self, job: Job, on_progress: OnProgress) -> Result:
        """Run a job. Raises NotAllowed if the site lacks its code, and otherwise as `Trainers.run` does."""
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
        files = self._site.kept_code.keep_loaded(result.files, job.run, job.round)
        trained = Trained(result.code, entry.options, job.task_options, result.examples, entry.reference, files)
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
        job = replace(job, task_options=setup.run_options, task_sha256=setup.offer)
        result = self._run_on(partial(self._trainer_for, setup, script_run_of(job)), job, on_progress)
        return replace(result, code=setup.kept_code) if setup.kept_code else result

    def _run_on(self, choose: Callable[[], ManagedTrainer], job: Job, on_progress: OnProgress) -> Result:
        if self._is_study:
            return choose().run(job, on_progress)
        return self._site.trainers.run(job, choose, on_progress)

    @property
    def _is_study(self) -> bool:
        """A study's sums need little memory, and run alongside a training."""
        return self._task in self._site.settings.studies

    def _trainer_for(self, setup: Setup, run: str) -> ManagedTrainer:
        """Return the trainer for a run's job, and close the others in which no other run's script waits."""
        with self._lock:
            if self._closed:
                raise Cancelled("the trainer is closed")
            scripts = [(made, made.trainer.waiting_script) for made in self._made]
            own = [made for made, script in scripts if script and script.run == run]
            free = [made for made, script in scripts if script is None]

            key = self._key_of(setup)
            chosen = next((made for made in (*own, *free) if made.key == key), None)
            for made in (*own, *free):
                if made is not chosen:
                    self._close(made)
            return (chosen or self._make(setup)).trainer

    def _make(self, setup: Setup) -> _Made:
        folders = (folder_of_kept_code(self._site.settings, self._task) / str(number) for number in count())
        folder = next(folder for folder in folders if all(made.folder != folder for made in self._made))
        task = setup.other_task or self._task
        made = _Made(self._make_trainer(task, with_files(setup, task, self._site, folder)), self._key_of(setup), folder)
        self._made = (*self._made, made)
        if not self._is_study:
            self._site.trainers.add(made.trainer)
        return made

    def _key_of(self, setup: Setup) -> tuple[object, ...]:
        """Return all that a trainer is made from."""
        settings = self._site.settings
        return (
            setup.entry.reference,
            setup.entry.options,
            setup.kept_code,
            setup.kept_files,
            settings.ranks,
            settings.trainer,
        )

    def warm(self) -> None:
        for made in self._made:
            made.trainer.warm()

    def cancel(self) -> None:
        for made in self._made:
            made.trainer.cancel()

    def free_memory(self) -> None:
        for made in self._made:
            made.trainer.free_memory()

    def end_scripts(self) -> None:
        for made in self._made:
            made.trainer.end_script()

    def close(self) -> None:
        with self._lock:
            self._closed = True
            for made in self._made:
                self._close(made)
            shutil.rmtree(folder_of_kept_code(self._site.settings, self._task), ignore_errors=True)

    def _close(self, made: _Made) -> None:
        self._made = tuple(other for other in self._made if other is not made)
        self._site.trainers.remove(made.trainer)
        made.trainer.close()
        shutil.rmtree(made.folder, ignore_errors=True)
