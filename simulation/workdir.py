"""The folder of a simulation without a store."""

from __future__ import annotations

import os
import shutil
import weakref
from collections.abc import Callable
from pathlib import Path
from tempfile import mkdtemp

from .history import History


def in_workdir(folder: Path | str | None, run: Callable[[Path], History]) -> History:
    """Call `run` with the given folder, or with a temporary one that lasts as long as the returned history."""
    workdir = Path(folder) if folder is not None else Path(mkdtemp(prefix="murmur-", dir=memory_disk()))
    workdir.mkdir(parents=True, exist_ok=True)

    try:
        history = run(workdir)
    except BaseException:
        if folder is None:
            shutil.rmtree(workdir)
        raise

    if folder is None:
        weakref.finalize(history, shutil.rmtree, workdir, ignore_errors=True)  # also at exit
    return history


def memory_disk() -> str | None:
    """Return a folder in memory with more than 2 GiB of free space, or None if there is none.

    It suits a simulation's models and updates, which are written and read only once.
    """
    shm = Path("/dev/shm")
    if shm.is_dir() and os.access(shm, os.W_OK) and shutil.disk_usage(shm).free > 2 << 30:
        return str(shm)
    return None
