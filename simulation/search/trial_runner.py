"""Simulates the trials of a comparison in this process, one after another."""

import logging
from collections.abc import Generator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

from murmur.protocol.errors import MurmurError

from .experiment import Experiment, Trial
from .experiment_folder import ExperimentRecord
from .points import point_file
from .sweep import SweepResult

log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True, slots=True)
class TrialRunner:
    """A `Runner` for `run_points`.

    Attributes:
        experiment: What all trials share.
        record: The identity of each seed's federation, and the tag of the runs.
        folder: The comparison's folder, if any.
        store: The data folder that stores the runs, if any.
        progress: Whether to show each run's progress in notebooks and terminals.
    """

    experiment: Experiment
    record: ExperimentRecord
    folder: Path | None
    store: Path | None
    progress: bool

    def __call__(self, trials: Sequence[Trial]) -> Generator[tuple[Trial, SweepResult]]:
        for trial in trials:
            yield trial, self.run(trial)

    def run(self, trial: Trial) -> SweepResult:
        """Simulate a trial, or continue its interrupted run. An error becomes its result, so the others still run."""
        try:
            return SweepResult(params=trial.params, history=self._simulate(trial))
        except MurmurError as error:
            return SweepResult(params=trial.params, reason=_with_notes(error.detail, error))
        except Exception as error:  # probably in the user's code, who needs the traceback
            log.warning("a run of the comparison failed", extra=trial.params, exc_info=True)
            return SweepResult(params=trial.params, reason=_with_notes(f"{type(error).__name__}: {error}", error))

    def _simulate(self, trial: Trial) -> dict[str, object]:
        with ExitStack() as stack:
            run_store = None
            resume = ""
            if self.store is not None:
                from .trial_store import TrialStore  # imports SQLAlchemy

                id_file = point_file(self.folder, trial, ".run") if self.folder else None
                run_store = stack.enter_context(closing(TrialStore(self.store, id_file)))
                if self.experiment.backend != "ray":  # its runs can't be resumed
                    resume = run_store.interrupted_run()

            identity = self.record.federations[trial.seed]
            history = self.experiment.simulate(
                trial, identity, tag=self.record.tag, store=run_store, resume=resume, progress=self.progress
            )
            return history.to_json()


def _with_notes(message: str, error: Exception) -> str:
    """Return a message with the error's notes in one line, without the advice that only applies to `simulate`."""
    notes = [note for note in getattr(error, "__notes__", ()) if "interrupted_history()" not in note]
    return " ".join("; ".join([message, *notes]).split())
