"""Shares a site's memory among its trainers, so that no job restarts the script of another run.

A script waits in its trainer for its run's next round. The job of another run, such as an evaluation, gets its own
processes. If these don't fit, it waits until the script has ended. Only a run that doesn't use its turn
(`coordinator/core/turns.py`) has to give up its script, so no job waits for a run that waits itself.
"""

import logging
import re
import threading
from collections.abc import Callable
from dataclasses import replace
from typing import Protocol

from murmur.engine.task.check_result import warning
from murmur.engine.task.job import Job, JobProgress, Result
from murmur.protocol.errors import MurmurError
from murmur.protocol.messages import OpenRound
from murmur.protocol.script_warnings import Warn
from murmur.protocol.system.memory import available_bytes

from ..trainer.trainer import OutOfMemory, TrainerFailed, WaitingScript, script_run_of

log = logging.getLogger(__name__)

# In the errors of Python, torch and CUDA. A GPU in exclusive mode is "busy or unavailable" for a second process.
_NO_MEMORY = re.compile(r"MemoryError|out of memory|can't allocate memory|ALLOC_FAILED|busy or unavailable")

OnProgress = Callable[[JobProgress], None]


class ManagedTrainer(Protocol):
    """The part of `clients.trainer.Trainer` that the agent uses."""

    @property
    def waiting_script(self) -> WaitingScript | None: ...

    def run(self, job: Job, on_progress: OnProgress) -> Result: ...

    def cancel(self) -> None: ...

    def warm(self) -> None: ...

    def free_memory(self) -> None: ...

    def end_script(self) -> None: ...

    def close(self) -> None: ...


class MemoryHeld(Exception):
    """A job does not fit next to the script of this run."""

    def __init__(self, run: str) -> None:
        super().__init__(run)
        self.run = run


class Trainers:
    """The trainers of all tasks except studies; thread-safe. `Turns` lets them run one job at a time."""

    def __init__(self, open_round: Callable[[str], OpenRound | None]) -> None:
        """`open_round` asks the coordinator about a run, and returns None without an answer."""
        self._open_round = open_round
        self._trainers: tuple[ManagedTrainer, ...] = ()
        self._lock = threading.Lock()  # for replacing them
        self._runs_out_of_turn = frozenset[str]()
        self._displaced_runs = set[str]()

    def add(self, trainer: ManagedTrainer) -> None:
        with self._lock:
            self._trainers = (*self._trainers, trainer)

    def remove(self, trainer: ManagedTrainer) -> None:
        with self._lock:
            self._trainers = tuple(other for other in self._trainers if other is not trainer)

    def runs_in_turn(self) -> set[str]:
        """Return the runs whose scripts wait here and must stay, as of the last `review`."""
        return {script.run for script in self._scripts().values()} - self._runs_out_of_turn

    def review(self) -> None:
        """Ask about the runs whose scripts wait here, and end the scripts of those that have ended."""
        out_of_turn = set[str]()
        for trainer, script in self._scripts().items():
            answer = self._open_round(script.run)
            if answer is None:
                continue
            if not answer.uses_turn:
                out_of_turn.add(script.run)
            if not answer.attempt and trainer.waiting_script is script:  # otherwise a job has run since
                trainer.end_script()
        self._runs_out_of_turn = frozenset(out_of_turn)

    def run(self, job: Job, choose: Callable[[], ManagedTrainer], on_progress: OnProgress) -> Result:
        """Run a job on the trainer that `choose` returns, and free the memory that the others don't need.

        Raises:
            MemoryHeld: The job has to wait. Other errors are those of `Trainer.run`.
        """
        run = script_run_of(job)
        if self._scripts(but=run):
            self.review()

        result = None
        if self._scripts(but=run):
            result = self._run_if_it_fits(job, choose, on_progress)
        if result is None:
            self._displace(self._scripts(but=run))
            result = self._run_on(choose(), job, on_progress)

        was_displaced = run in self._displaced_runs and job.round > 1
        self._displaced_runs.discard(run)
        return replace(result, findings=(*result.findings, warning(Warn.DISPLACED))) if was_displaced else result

    def _scripts(self, *, but: str = "") -> dict[ManagedTrainer, WaitingScript]:
        scripts = {trainer: trainer.waiting_script for trainer in self._trainers}
        return {trainer: script for trainer, script in scripts.items() if script and script.run != but}

    def _run_on(self, trainer: ManagedTrainer, job: Job, on_progress: OnProgress) -> Result:
        self._free_memory(but=trainer)
        return trainer.run(job, on_progress)

    def _free_memory(self, *, but: ManagedTrainer | None = None) -> None:
        for trainer in self._trainers:
            if trainer is not but:
                trainer.free_memory()

    def _run_if_it_fits(self, job: Job, choose: Callable[[], ManagedTrainer], on_progress: OnProgress) -> Result | None:
        """Run a job next to the scripts of other runs. Return None if the memory is not enough for that."""
        run = script_run_of(job)
        has_own_script = any(script.run == run for script in self._scripts().values())
        if not has_own_script and not self._has_space():
            self._free_memory()
            if not self._has_space():
                return None

        if job.train.micro_batch == "auto":  # smaller ones could give another model than the run gets alone
            job = replace(job, train=job.train.model_copy(update={"micro_batch": job.train.batch_size}))
        try:
            return self._run_on(choose(), job, on_progress)
        except MurmurError as error:
            if not _may_lack_memory(error):
                raise
            log.info("the job does not fit next to another run's script", extra={"job": job.id, "why": error.detail})
            if has_own_script:
                self._displaced_runs.add(run)
            return None

    def _has_space(self) -> bool:
        """Return whether as much main memory is free as the largest waiting script has taken.

        If new processes still use it up, they are the largest, and so the ones that the kernel ends.
        """
        peaks = (script.peak_bytes for script in self._scripts().values())
        return all(peak_bytes is not None and peak_bytes <= available_bytes() for peak_bytes in peaks)

    def _displace(self, scripts: dict[ManagedTrainer, WaitingScript]) -> None:
        """End these scripts to free their memory. Raise MemoryHeld if one has to stay."""
        for script in scripts.values():
            if script.run not in self._runs_out_of_turn:
                raise MemoryHeld(script.run)
        for trainer, script in scripts.items():
            log.warning("a waiting script is ended, because another run needs its memory", extra={"run": script.run})
            trainer.end_script()
            self._displaced_runs.add(script.run)


def _may_lack_memory(error: MurmurError) -> bool:
    was_killed = isinstance(error, TrainerFailed) and error.killed
    return isinstance(error, OutOfMemory) or was_killed or _NO_MEMORY.search(error.detail) is not None
