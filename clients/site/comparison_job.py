"""Runs a comparison with training alone for the site's page, in a process of its own.

The process has a low priority and no GPU, so that the agent's rounds keep their processor time and GPU memory. It
reports in a file, because a task may print anything. Only the model's download reaches the coordinator.
"""

import shutil
import subprocess
import threading
from collections.abc import Collection
from datetime import UTC, datetime
from pathlib import Path
from typing import Literal

from pydantic import BaseModel

from murmur.protocol.errors import Conflict, MurmurError, NotFound, Unavailable
from murmur.protocol.messages import Kind
from murmur.protocol.reason_types import CodedReason
from murmur.protocol.system.children import start_python
from murmur.protocol.system.files import whole_file
from murmur.web.text.language import _

from ..agent.agent_state import AgentState
from ..agent.coordinator_api import Link
from .record import Record, RunSummary

PROGRAM = "murmur.commands.client.comparison_process"
FOLDER = "murmur-comparison"  # in the working folder; it is deleted, so its name must not be one of the user's
MODEL_FILE = "model.safetensors"
PROGRESS_FILE = "progress.json"
LOG_FILE = "comparison.log"  # in the client's folder: what the last comparison printed
# The steps of a comparison, in their order.
STEPS = {
    "downloading": "Downloading the federated model",
    "measuring": "Measuring it on this site's test data",
    "training alone": "Training a model at this site alone",
    "fine-tuning": "Fine-tuning the federated model",
}


class Progress(BaseModel, frozen=True):
    """What the process has reported: its current step, which is a key of `STEPS`, and why it has failed, if it has."""

    step: str = "measuring"
    error: CodedReason = ""

    def write(self, folder: Path) -> None:
        with whole_file(folder / PROGRESS_FILE) as file:
            file.write(self.model_dump_json().encode())


class Status(Progress, frozen=True):
    """The state of a comparison with the model of the run `run`."""

    run: str
    started_at: datetime
    state: Literal["running", "finished", "failed", "stopped"]


def comparable_runs(record: Record, open_tasks: Collection[str] = ()) -> list[RunSummary]:
    """Return the recent trainings whose final model this site was asked to measure, the newest first.

    Those of `open_tasks` are left out, because a comparison would run offered code outside the sandbox.
    """
    return [
        run
        for run in record.runs()
        if run.last.about.kind is Kind.EVALUATE
        and run.last.about.run_kind.rules.produces_model
        and run.last.about.task not in open_tasks
    ]


class ComparisonJob:
    """The site's current or last comparison. One runs at a time, and all methods are thread-safe."""

    def __init__(self, site: AgentState) -> None:
        self._site = site
        self._folder = site.settings.workdir / FOLDER
        self._lock = threading.Lock()
        self._status: Status | None = None
        self._process: subprocess.Popen[bytes] | None = None
        self._cancelled = False

    def start(self, run: str) -> None:
        """Begin to compare a run's model in the background.

        Raises:
            NotFound: The run is not among `comparable_runs`.
            Unavailable: The agent has no connection to the coordinator.
            Conflict: Another comparison is in progress.
        """
        if all(summary.last.about.run != run for summary in comparable_runs(self._site.record)):
            raise NotFound(_("This site has no finished training {run}.", run=run))
        link = self._site.link
        if link is None:
            raise Unavailable(_("Coordinator not reachable"))

        with self._lock:
            if self._status and self._status.state == "running":
                raise Conflict(_("A comparison is in progress. Wait for its result, or cancel it."))
            self._status = Status(run=run, started_at=datetime.now(UTC), state="running", step="downloading")
            self._cancelled = False
            threading.Thread(target=self._run, args=(run, link), name="comparison", daemon=True).start()

    def cancel(self) -> None:
        """End the comparison in progress, if there is one. A download is completed first."""
        with self._lock:
            self._cancelled = True
            if self._process:
                self._process.kill()

    def status(self) -> Status | None:
        """Return the state of the current or last comparison; None if there was none since the agent started."""
        with self._lock:
            if self._status and self._process:
                return self._status.model_copy(update={"step": self._read_progress().step})
            return self._status

    def _run(self, run: str, link: Link) -> None:
        """Compare, delete the files, and publish the outcome. Even after an unexpected error, the job ends."""
        error = "the agent's log has the cause"
        try:
            error = self._compare(run, link)
        except MurmurError as failure:
            error = failure.detail
        except OSError as failure:
            error = str(failure)
        finally:
            with self._lock:
                assert self._status is not None
                self._process = None
                shutil.rmtree(self._folder, ignore_errors=True)
                state = "failed" if error else "finished"
                if error and self._cancelled:
                    state = "stopped"
                self._status = self._status.model_copy(update={"state": state, "error": error})

    def _compare(self, run: str, link: Link) -> str:
        """Download the run's model and wait for the process. Return why it has failed, or an empty text."""
        shutil.rmtree(self._folder, ignore_errors=True)  # an agent that was killed may have left it
        self._folder.mkdir()
        link.pull(run, self._folder / MODEL_FILE)
        Progress().write(self._folder)

        log_path = self._site.settings.directory / LOG_FILE
        with self._lock:
            if self._cancelled:
                return "cancelled"
            self._process = process = self._start_process(run, log_path)
        with process:  # closes its input only after it has ended
            exit_code = process.wait()

        if exit_code == 0:
            return ""
        return self._read_progress().error or f"its process ended with code {exit_code}: see {log_path}"

    def _start_process(self, run: str, log_path: Path) -> subprocess.Popen[bytes]:
        environment = {
            "CUDA_VISIBLE_DEVICES": "",
            "OMP_WAIT_POLICY": "PASSIVE",  # idle threads must not take time from the agent's trainer
            "TMPDIR": str(self._folder.absolute()),  # so that its files are deleted even if it is killed
        }
        arguments = (self._site.settings.directory, self._folder, run)
        with log_path.open("wb") as log:
            return start_python(PROGRAM, *arguments, environment=environment, stdout=log, stderr=log)

    def _read_progress(self) -> Progress:
        return Progress.model_validate_json((self._folder / PROGRESS_FILE).read_bytes())
