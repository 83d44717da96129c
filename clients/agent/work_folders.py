"""The files of a site's work on a round. They outlive the round's attempts, and the agent.

kept/<first assignment>.<fence>.d/   only the agent's user can read it; under updates/ if a restart must delete it
    work.json                        what is trained, and which round may have the update
    checkpoint/                      the trainer's state during training
    update                           the trained update, without masks
    own                              the client's local state after it, if any (see `local_state`)
    controls                         for `auto`, the downloaded mean gradient of all sites
    result.json                      written after training; its checksums show what a power loss has damaged
    upload.<attempt>.<fence>         the update with one attempt's masks
    sent                             exists once the update may have left the site
"""

import json
import logging
import os
import shutil
import threading
import time
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from murmur.engine.task.job import Result
from murmur.engine.task.local_state import is_large_and_dispensable
from murmur.engine.task.task_code import code_digest
from murmur.protocol.data_names import FoundNames
from murmur.protocol.encoding import sha256_hex
from murmur.protocol.errors import OperatorError
from murmur.protocol.messages import Assignment, Kind, Progress
from murmur.protocol.omitted import Omitted
from murmur.protocol.recipes.short_form import short_form
from murmur.protocol.run_kinds import RunKind
from murmur.protocol.system.files import file_checksum, sync_file, whole_file, write_json

from ..settings import Settings

log = logging.getLogger(__name__)

PROGRESS = "progress.json"
DURABLE_S = 10.0  # after a power loss, a shorter job is simply done again
STALE_S = 60.0  # older progress is not of current work, which writes it about once a second
_FACTS = "work.json"
_FOLDERS = "*.d"  # of assignments; the working folder may also have the user's own files


class WorkFacts(BaseModel):
    """The content of work.json.

    Attributes:
        digest: See `work_digest`.
        assignment: The first that asked for the work. The site's privacy ledger has its charge.
        left_behind: The assignment whose attempt has closed without this site, if the update is late.
        later_round: The only round that may have the late update; None until one asks.
        names: What the job has reported of the site's data, as is `omitted`.
        state_round: The round whose local state a training has started from, or 0 without one; None for other work.
    """

    digest: str
    assignment: Assignment
    left_behind: Assignment | None = None
    later_round: int | None = None
    names: FoundNames | None = None
    omitted: Omitted | None = None
    state_round: int | None = None


class ResumableWork:
    """The folder of one training.

    Attributes:
        lasting: Whether the folder outlives the agent.
        unsynced_checksum: That of the kept result's local state, if the round doesn't wait until it is on disk.
    """

    def __init__(self, folder: Path, facts: WorkFacts, *, lasting: bool) -> None:
        self.facts = facts
        self.digest = facts.digest
        self.lasting = lasting
        self.folder = folder
        self.update = folder / "update"
        self.checkpoint = folder / "checkpoint"
        self.local_state = folder / "own"
        self.controls = folder / "controls"
        self.sent_marker = folder / "sent"
        self.unsynced_checksum: int | None = None
        self._result_file = folder / "result.json"
        self._saving = threading.Lock()
        self._syncing = threading.Lock()
        self._sync_error: OSError | None = None

    def upload(self, assignment: Assignment) -> Path:
        return self.folder / f"upload.{assignment.attempt}.{assignment.fence}"

    def sent_tensors(self, assignment: Assignment) -> Path:
        """The update without the attempt's resting tensors."""
        return self.folder / f"{self.upload(assignment).name}.tensors"

    def save_facts(self, *, durable: bool = True) -> None:
        if self.lasting:
            with self._saving:
                _write(self.folder / _FACTS, self.facts.model_dump(mode="json"), durable=durable)

    @property
    def has_checkpoint(self) -> bool:
        """Whether the engine or the task itself has saved a checkpoint."""
        of_engine = list(self.checkpoint.glob("*.safetensors"))
        of_task = list(self.checkpoint.glob("task-*/*"))
        return bool(of_engine or of_task)

    def note_progress(self, assignment: Assignment, progress: Progress) -> None:
        """Record the current activity for `murmur client status`."""
        with suppress(OSError):  # a full disk will stop the work itself, with a message
            activity = {"run": assignment.run, "task": assignment.task, "round": assignment.round}
            self.folder.joinpath(PROGRESS).write_text(json.dumps(activity | progress.model_dump(mode="json")))

    def clear_progress(self) -> None:
        with suppress(OSError):
            self.folder.joinpath(PROGRESS).unlink()

    def copy_local_state(self) -> Path:
        """Return a copy of the local state that the caller may move away."""
        copy = self.folder / "own.copy"
        copy.unlink(missing_ok=True)
        try:
            os.link(self.local_state, copy)
        except OSError:  # not every file system has hard links
            with self.local_state.open("rb") as source, whole_file(copy) as target:
                shutil.copyfileobj(source, target)
        return copy

    def keep(self, result: Result) -> None:
        """Record the result after its files are written. A disk error is ignored."""
        if not self.lasting:
            return
        is_long = self._is_long(result)
        with self._ignoring_disk_errors():
            self.save_facts(durable=is_long)
            checksums = self._checksums()
            stored = {"digest": self.digest, "checksums": checksums, "result": result.to_json()}
            _write(self._result_file, stored, durable=is_long)
            if is_large_and_dispensable(self.local_state):
                self.unsynced_checksum = checksums[self.local_state.name]

    def settle(self, result: Result) -> None:
        """Wait until a result is on disk, and then delete its checkpoints. Its update may be sent meanwhile."""
        if self.unsynced_checksum is not None and not self._is_long(result):
            return
        with suppress(OperatorError), self._ignoring_disk_errors():  # the delivery reports the former
            self.sync_local_state()
            if not self._result_file.exists():
                return
            if result.update is not None and self._is_long(result):
                sync_file(result.update)
            shutil.rmtree(self.checkpoint, ignore_errors=True)

    def sync_local_state(self) -> None:
        """Wait until the local state is on disk, if there is one. Raises OperatorError if that has ever failed."""
        with self._syncing:
            try:
                if self.local_state.exists():
                    sync_file(self.local_state)
            except OSError as error:
                self._sync_error = error  # Linux reports it only once
        if self._sync_error is not None:
            raise OperatorError(f"the site's disk has failed to store a round's state: {self._sync_error.strerror}")

    def result(self) -> Result | None:
        """Return the result of a training that finished before the agent was killed, or None.

        A stored result that is damaged or belongs to other work is deleted.
        """
        try:
            stored = json.loads(self._result_file.read_text())
            update = stored["result"]["update"] and str(self.update)  # None for a job without an update
            result = Result.from_json({**stored["result"], "update": update})
            if stored["digest"] != self.digest:
                raise ValueError("it belongs to other settings or another task")
            if stored["checksums"] != self._checksums():
                raise ValueError("the update was damaged on disk")
        except FileNotFoundError:
            return None
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            log.warning("kept result ignored", extra={"folder": self.folder.name, "why": str(error)})
            self._result_file.unlink(missing_ok=True)
            return None

        log.info("trained already", extra={"folder": self.folder.name, "steps": result.steps})
        return result

    def delete(self) -> None:
        _delete(self.folder)

    def _is_long(self, result: Result) -> bool:
        return result.seconds >= DURABLE_S or self.has_checkpoint  # the seconds are those since its last start

    def _checksums(self) -> dict[str, int]:
        return {path.name: file_checksum(path) for path in (self.update, self.local_state) if path.exists()}

    @contextmanager
    def _ignoring_disk_errors(self) -> Generator[None]:
        try:
            yield
        except OSError as error:
            log.warning("result not kept", extra={"folder": self.folder.name, "why": str(error)})


def current_work(workdir: Path) -> list[dict[str, Any]]:
    """Return the run, task, round and progress of each assignment that this folder's agent is working on."""
    activities: list[dict[str, Any]] = []
    for path in workdir.glob(f"*/*/{PROGRESS}"):
        with suppress(OSError, ValueError):  # the file may be written or deleted at the same time
            if time.time() - path.stat().st_mtime < STALE_S:
                activities.append(json.loads(path.read_text()))
    return activities


class WorkStore:
    """The folders of all trainings of an agent."""

    def __init__(self, workdir: Path, *, resume: bool) -> None:
        """Delete what an earlier agent left of temporary work, and unless `resume` is set, of all work."""
        self._lasting_root = workdir / "kept"
        self._temporary_root = workdir / "updates"
        self._resume = resume

        for folder in (self._lasting_root, self._temporary_root):
            folder.mkdir(mode=0o700, exist_ok=True)

        leftovers = list(self._temporary_root.glob(_FOLDERS))
        if not resume:
            leftovers += self._lasting_root.glob(_FOLDERS)
        for path in leftovers:
            _delete(path)

    def load(self) -> list[ResumableWork]:
        """Return the work that an earlier agent has left, and delete the folders that don't say what they are for."""
        found: list[ResumableWork] = []
        for folder in self._lasting_root.glob(_FOLDERS):
            try:
                facts = WorkFacts.model_validate_json(folder.joinpath(_FACTS).read_bytes())
            except OSError, ValueError:
                _delete(folder)
                continue
            for path in (*folder.glob("upload.*"), *folder.glob(PROGRESS)):
                _delete(path)
            found.append(ResumableWork(folder, facts, lasting=True))
        return sorted(found, key=lambda work: work.facts.assignment.round)

    def create(self, assignment: Assignment, digest: str) -> ResumableWork:
        lasting = self._resume and belongs_to_round(assignment)
        root = self._lasting_root if lasting else self._temporary_root
        folder = root / f"{assignment.id}.{assignment.fence}.d"
        work = ResumableWork(folder, WorkFacts(digest=digest, assignment=assignment), lasting=lasting)
        _delete(folder)  # a restored coordinator may use an id again
        with suppress(OSError):  # the conversation will get the same error and report it
            folder.mkdir(mode=0o700)
            work.save_facts(durable=False)
        return work


def belongs_to_round(assignment: Assignment) -> bool:
    """Return whether further attempts get the same result. Statistics must follow the site's current policy instead."""
    is_statistic = assignment.custom is not None and assignment.custom.is_statistic
    return assignment.run_kind is RunKind.TRAINING and assignment.kind is not Kind.CREATE and not is_statistic


def work_digest(assignment: Assignment, settings: Settings) -> str:
    """Return a digest that is equal for the assignments that get the same result."""
    if late_update := assignment.late.get(settings.name):
        # After a restore, masked rounds have the same sites again, but a GPU does not repeat a version bit for bit.
        model = None if assignment.secure else assignment.model
        place = assignment.model_dump(mode="json", include={"run", "round", "task"})
        return _digest(place | {"model": model, "late": late_update.model_dump(), "allowed": assignment.may_be_late})

    inputs = {
        "client": settings.name,
        "training": training_digest(assignment.model_copy(update={"model_change": None}), settings),
        "clip_value": assignment.secure.clip_value if assignment.secure else None,  # kept work has this digest
        "holder": None if belongs_to_round(assignment) else (assignment.id, assignment.fence),
    }
    return _digest(inputs)


def training_digest(assignment: Assignment, settings: Settings) -> str:
    """Return a digest of everything that a task can see of an assignment, the same for all attempts at a round.

    If two different trainings had the same digest, they would add the same noise, and their difference would have none.
    """
    unseen_by_task = {"id", "fence", "attempt", "secure", "max_weight", "patience_s", "late", "waits", "resting"}
    inputs = short_form(assignment, exclude=unseen_by_task)
    return _digest({"assignment": inputs, **_installed_task(assignment, settings)})


def _installed_task(assignment: Assignment, settings: Settings) -> dict[str, Any]:
    entry = settings.tasks.get(assignment.task)
    return {
        "task": entry.model_dump(exclude={"dataset", "open_args", "named_args"}) if entry else None,
        "file": (code_digest(entry.reference) or None) if entry else None,
    }


def _digest(inputs: dict[str, Any]) -> str:
    return sha256_hex(json.dumps(inputs, sort_keys=True, default=str).encode())


def _write(path: Path, values: Any, *, durable: bool) -> None:
    if durable:
        write_json(path, values)
    else:
        path.write_text(json.dumps(values))


def _delete(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        for _ in range(3):  # another thread may be writing the progress file in it
            shutil.rmtree(path, ignore_errors=True)
    else:
        path.unlink(missing_ok=True)
