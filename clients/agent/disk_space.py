"""Keeps a site's disk from filling up: the site gives up optional files, and then its runs wait for space.

    optional   cached models that no assignment has; older local states, which only a restore needs
    needed     a round's download, update, upload and new local state, and `SITE_RESERVE_BYTES`

A round only waits for the space that it certainly needs. Optional files go sooner, to fit what it may need.
"""

import json
import logging
import math
import os
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from rich import filesize

from murmur.engine.task.local_state import LocalState
from murmur.protocol.errors import MurmurError, StorageFull
from murmur.protocol.memory import SITE_RESERVE_BYTES, site_needs
from murmur.protocol.messages import Assignment, Kind
from murmur.protocol.system.files import FULL
from murmur.protocol.tensors import read_layout

from ..settings import Settings
from ..site.record_file import RESERVE_FILE
from .model_cache import ModelCache
from .work_folders import ResumableWork

log = logging.getLogger(__name__)

CHECK_S = 0.5  # between two checks while a run waits
RETRY_S = 15.0  # after a failed write: the free space doesn't show a quota, or a script's other disk
RECORD_RESERVE_BYTES = 256 << 10  # for the record's growth while the site reports a full disk
_NEEDED_FILE = "needed-space.json"  # in the working folder, for `murmur client status`


class Shortage(NamedTuple):
    """A folder whose disk lacks space."""

    folder: Path
    free_bytes: int
    needed_bytes: int

    def __str__(self) -> str:
        return f"{filesize.decimal(self.free_bytes)} are free, and {filesize.decimal(self.needed_bytes)} are needed"


class DiskSpace:
    """The free space of a site, and the runs that wait for more; thread-safe."""

    def __init__(self, settings: Settings, models: ModelCache, local_state: LocalState) -> None:
        self._settings = settings
        self._models = models
        self._local_state = local_state
        self._needed_bytes: dict[str, int] = {}  # by run, until they are free
        self._failed_at: dict[str, float] = {}  # by run, until it has delivered an update
        self._store_need()
        self.tend()

    @property
    def is_full(self) -> bool:
        """Whether no run can continue."""
        return _shortage(self._settings, 0) is not None

    def waiting_runs(self) -> list[str]:
        """Return the runs whose round lacks space, also if it has continued without this site."""
        return sorted(run for run in {*self._needed_bytes, *self._failed_at} if self._must_wait(run))

    def tend(self) -> None:
        """Make space if the disk is nearly full, and keep the record's reserve while it is not."""
        self._free_optional_files(0)
        reserve = self._settings.directory / RESERVE_FILE
        if not reserve.exists() and free_bytes(self._settings.directory) >= SITE_RESERVE_BYTES:
            with suppress(OSError):
                reserve.write_bytes(os.urandom(RECORD_RESERVE_BYTES))  # a file system may compress zeros

    def wait_to_download(self, assignment: Assignment, is_cancelled: Callable[[float], bool]) -> None:
        """Wait until an assignment's model fits, or `is_cancelled`, which first waits for the given seconds."""
        size = 0 if self._models.path(assignment).exists() else assignment.model_bytes
        self._wait(assignment.run, size, size, is_cancelled)

    def wait_to_train(
        self, assignment: Assignment, work: ResumableWork, state: Path | None, is_cancelled: Callable[[float], bool]
    ) -> None:
        """Do the same for the files of a job that starts from this local state. The new one is about as large."""
        certain_bytes = likely_bytes = 0
        if assignment.kind is Kind.TRAIN:
            version = read_layout(self._models.path(assignment))
            certain_bytes = assignment.trained_layout(version).update().nbytes
            if assignment.resting:
                certain_bytes += assignment.sent_layout(version).update().nbytes
            if assignment.trains_model:
                certain_bytes += _size(state)
                needs = site_needs(assignment.method, version.nbytes, version.update().nbytes, is_script=True)
                likely_bytes = needs.disk_bytes - version.nbytes - _size(state) - _size(work.controls)

        written_bytes = _size(work.update) + _size(work.local_state)  # by an earlier try
        certain_bytes = max(0, certain_bytes - written_bytes)
        likely_bytes -= written_bytes
        self._wait(assignment.run, certain_bytes, max(certain_bytes, likely_bytes), is_cancelled)

    def note_failed_write(self, run: str) -> None:
        """Let a run wait for a while. Its next try also needs the space that is otherwise only likely."""
        self._failed_at[run] = time.monotonic()

    def forget(self, run: str) -> None:
        """Note that a run has had enough space, or has ended."""
        self._failed_at.pop(run, None)
        if self._needed_bytes.pop(run, None) is not None:
            self._store_need()

    def _wait(self, run: str, certain_bytes: int, likely_bytes: int, is_cancelled: Callable[[float], bool]) -> None:
        size = likely_bytes if run in self._failed_at else certain_bytes
        self._free_optional_files(likely_bytes)
        if shortage := _shortage(self._settings, size):
            log.warning(
                "waiting for disk space", extra={"run": run, "folder": str(shortage.folder), "why": str(shortage)}
            )
            self._needed_bytes[run] = size
            self._store_need()

        while self._must_wait(run):
            if is_cancelled(CHECK_S):
                return
            self._free_optional_files(likely_bytes)
        if self._needed_bytes.pop(run, None) is not None:
            self._store_need()

    def _must_wait(self, run: str) -> bool:
        has_just_failed = time.monotonic() - self._failed_at.get(run, -math.inf) < RETRY_S
        size = self._needed_bytes.get(run)
        return has_just_failed or (size is not None and _shortage(self._settings, size) is not None)

    def _free_optional_files(self, size: int) -> None:
        """Delete optional files until `size` bytes and the reserve are free, or none is left."""

        def missing_bytes() -> int:
            return size + SITE_RESERVE_BYTES - free_bytes(self._settings.workdir)

        if missing_bytes() > 0:
            self._models.delete_unused()
        if (missing := missing_bytes()) > 0:
            self._local_state.give_up_spare_states(missing)

    def _store_need(self) -> None:
        file = self._settings.workdir / _NEEDED_FILE
        with suppress(OSError):  # the status then finds the disk full itself
            if sizes := [*self._needed_bytes.values()]:
                file.write_text(json.dumps(max(sizes)))
            else:
                file.unlink(missing_ok=True)


def current_shortage(settings: Settings) -> Shortage | None:
    """Return what a site's disk lacks, for another process than its agent; None if it has enough space."""
    try:
        size = int(json.loads((settings.workdir / _NEEDED_FILE).read_text()))
    except OSError, ValueError:
        size = 0
    return _shortage(settings, size)


def is_disk_full(error: Exception) -> bool:
    """Return whether a write at this site has failed for lack of space, in the agent or in a trainer."""
    if isinstance(error, OSError):
        return error.errno in FULL
    if isinstance(error, StorageFull):
        return "record" in error.facts  # and not the coordinator's
    # A trainer's error is a text: Python's, or that of safetensors. PyTorch's about shared memory has another form.
    forms = (form for code in FULL for form in (f"[Errno {code}]", f"(os error {code})"))
    return isinstance(error, MurmurError) and any(form in error.detail for form in forms)


def free_bytes(folder: Path) -> int:
    """Return the free space of a folder, which need not exist yet."""
    return shutil.disk_usage(next(path for path in (folder, *folder.absolute().parents) if path.exists())).free


def _shortage(settings: Settings, size: int) -> Shortage | None:
    """Return the folder in which `size` more bytes of work, or the record, don't fit. They may be on two disks."""
    for folder, work_bytes in ((settings.workdir, size), (settings.directory, 0)):
        free = free_bytes(folder)
        if free < work_bytes + SITE_RESERVE_BYTES:
            return Shortage(folder, free, work_bytes + SITE_RESERVE_BYTES)
    return None


def _size(file: Path | None) -> int:
    try:
        return file.stat().st_size if file else 0
    except FileNotFoundError:
        return 0
