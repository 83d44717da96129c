"""An agent's files for each assignment, with which it resumes plain rounds after a kill.

kept/<assignment>/             of a plain round: until the coordinator has the update or no longer wants it
updates/<assignment>.<fence>/  of a masked one, whose keys are lost with the agent: deleted at its next start
    checkpoint/                the trainer's state during training
    update, upload             the trained update, and the file to upload
    own                        the client's local state of the run, if any (see `local_state`); moved after delivery
    controls                   for `auto`, the downloaded mean gradient of all sites
    result.json                written after training; has the SHA-256 of the update
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import shutil
import threading
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any

from murmur.engine.task.job import Result
from murmur.engine.task.task_code import code_digest
from murmur.protocol.encoding import sha256_hex
from murmur.protocol.messages import Assignment, Progress
from murmur.protocol.system.files import write_json

from ..settings import Settings

log = logging.getLogger(__name__)

PROGRESS = "progress.json"
SPARE = 4  # unused folders to keep: a killed agent may get its assignments again
SPARE_S = 7 * 86_400.0  # how long they are kept
STALE_S = 60.0  # older progress is not of current work, which writes it about once a second
_FOLDERS = "*.d"  # of assignments; the working folder may also have the user's own files


class ResumableWork:
    """The folder of one assignment. The conversation that opened it must `release` it.

    Attributes:
        digest: Identifies the work, so that files of other settings are not reused.
        lasting: Whether the folder outlives the agent.
        update_sha256: The hash of `update`, once `keep` has computed it.
    """

    def __init__(self, store: WorkStore, folder: Path, digest: str, *, lasting: bool) -> None:
        self.digest = digest
        self.lasting = lasting
        self.folder = folder
        self.update = folder / "update"
        self.update_sha256: str | None = None
        self.upload = folder / "upload"
        self.checkpoint = folder / "checkpoint"
        self.local_state = folder / "own"
        self.controls = folder / "controls"
        self._result_file = folder / "result.json"
        self._store = store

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

    def keep(self, result: Result) -> None:
        """Record the result after its update is on disk. A disk error is ignored."""
        if not self.lasting:
            return
        sha256 = _sha256(result.update) if result.update is not None else None
        self.update_sha256 = sha256
        try:
            write_json(self._result_file, {"digest": self.digest, "sha256": sha256, "result": result.to_json()})
            shutil.rmtree(self.checkpoint, ignore_errors=True)
        except OSError as error:
            log.warning("result not kept", extra={"folder": self.folder.name, "why": str(error)})

    def result(self) -> Result | None:
        """Return the result of a training that finished before the agent was killed, or None.

        A stored result that is damaged or belongs to other work is deleted.
        """
        try:
            stored = json.loads(self._result_file.read_text())
            update = stored["sha256"] and str(self.update)  # None for a job without an update
            result = Result.from_json({**stored["result"], "update": update})
            if stored["digest"] != self.digest:
                raise ValueError("it belongs to other settings or another task")
            if result.update is not None and _sha256(result.update) != stored["sha256"]:
                raise ValueError("the update was damaged on disk")
        except FileNotFoundError:
            return None
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            log.warning("kept result ignored", extra={"folder": self.folder.name, "why": str(error)})
            self._result_file.unlink(missing_ok=True)
            return None

        log.info("trained already", extra={"folder": self.folder.name, "steps": result.steps})
        return result

    def release(self, *, discard: bool) -> bool:
        """End the use of the folder, and return whether it was deleted.

        It is deleted if `discard` is set or it is not lasting, unless another conversation still uses it.
        """
        return self._store.release(self, discard=discard or not self.lasting)


def current_work(workdir: Path) -> list[dict[str, Any]]:
    """Return the run, task, round and progress of each assignment that this folder's agent is working on."""
    activities: list[dict[str, Any]] = []
    for path in workdir.glob(f"*/*/{PROGRESS}"):
        with suppress(OSError, ValueError):  # the file may be written or deleted at the same time
            if time.time() - path.stat().st_mtime < STALE_S:
                activities.append(json.loads(path.read_text()))
    return activities


class WorkStore:
    """The folders of all assignments of an agent; thread-safe."""

    def __init__(self, workdir: Path, *, resume: bool) -> None:
        """Delete what an earlier agent left of masked rounds, and unless `resume` is set, also of plain ones."""
        self._lasting_root = workdir / "kept"
        self._temporary_root = workdir / "updates"
        self._resume = resume
        self._in_use: Counter[Path] = Counter()
        self._lock = threading.Lock()

        for folder in (self._lasting_root, self._temporary_root):
            folder.mkdir(mode=0o700, exist_ok=True)

        leftovers = list(self._temporary_root.glob(_FOLDERS))
        if not resume:
            leftovers += self._lasting_root.glob(_FOLDERS)
        for path in leftovers:
            _delete(path)
        self._prune()

    def open(self, assignment: Assignment, digest: str) -> ResumableWork:
        """Return the folder of an assignment, with its earlier files if the same work is assigned again."""
        lasting = self._resume and assignment.secure is None
        if lasting:
            folder = self._lasting_root / f"{assignment.id}.d"
        else:
            folder = self._temporary_root / f"{assignment.id}.{assignment.fence}.d"

        with self._lock:
            self._in_use[folder] += 1
            with suppress(OSError):  # the conversation will get the same error and report it
                folder.mkdir(mode=0o700, exist_ok=True)
                os.utime(folder)
                self._prune()
        return ResumableWork(self, folder, digest, lasting=lasting)

    def release(self, work: ResumableWork, *, discard: bool) -> bool:
        """End one use of a folder. If it was the last and `discard` is set, delete the folder and return True."""
        with self._lock:
            self._in_use[work.folder] -= 1
            if self._in_use[work.folder] <= 0:
                del self._in_use[work.folder]
                if discard:
                    _delete(work.folder)
                    return True
        return False

    def _prune(self) -> None:
        """Delete unused folders, except for a few recent ones."""
        unused = [path for path in self._lasting_root.glob(_FOLDERS) if path not in self._in_use]
        # Folders of jobs that only waited for their turn come last, so they are the first to be deleted.
        unused.sort(key=lambda folder: (_has_trained(folder), folder.stat().st_mtime), reverse=True)
        for rank, path in enumerate(unused):
            if rank >= SPARE or time.time() - path.stat().st_mtime > SPARE_S:
                _delete(path)


def work_digest(assignment: Assignment, settings: Settings) -> str:
    """Return a digest of everything that affects the result: the model, the run's settings, and the site's task."""
    inputs = {
        "assignment": assignment.id,
        "client": settings.name,
        "kind": assignment.kind,
        "round": assignment.round,
        "model": assignment.model,
        "settings": assignment.settings_sha256(),
        **_installed_task(assignment, settings),
    }
    return _digest(inputs)


def training_digest(assignment: Assignment, settings: Settings) -> str:
    """Return a digest of everything that a task can see of an assignment, the same for all attempts at a round.

    If two different trainings had the same digest, they would add the same noise, and their difference would have none.
    """
    unseen_by_task = {"id", "fence", "attempt", "secure", "max_weight", "patience_s", "late"}
    inputs = assignment.model_dump(mode="json", exclude=unseen_by_task)
    return _digest({"assignment": inputs, **_installed_task(assignment, settings)})


def _installed_task(assignment: Assignment, settings: Settings) -> dict[str, Any]:
    entry = settings.tasks.get(assignment.task)
    return {
        "task": entry.model_dump(exclude={"dataset"}) if entry else None,
        "file": (code_digest(entry.reference) or None) if entry else None,
    }


def _digest(inputs: dict[str, Any]) -> str:
    return sha256_hex(json.dumps(inputs, sort_keys=True, default=str).encode())


def _has_trained(folder: Path) -> bool:
    return any(folder.glob("checkpoint")) or any(folder.glob("update"))


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _delete(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        for _ in range(3):  # another thread may be writing the progress file in it
            shutil.rmtree(path, ignore_errors=True)
    else:
        path.unlink(missing_ok=True)
