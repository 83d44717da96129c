"""The folder of a simulation without a store."""

import logging
import os
import re
import shutil
import weakref
from collections.abc import Callable, Generator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from tempfile import mkdtemp

from murmur.protocol.errors import OperatorError
from murmur.protocol.system.locks import try_lock, unlock

from .history import History

log = logging.getLogger(__name__)

# What a simulation leaves in its folder: versions, the server's state, and the clients' local states.
_RESULT = re.compile(r"((version|state)-\d+|clients/.+\.\d+)\.safetensors")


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


@contextmanager
def claim_folder(folder: Path) -> Generator[dict[Path, Path]]:
    """Lock the folder that the user has named, and move the results of an earlier simulation to a subfolder.

    They would be overwritten, and clients would continue from the local states of that simulation.

    Yields:
        The new path of each file that was moved, by its earlier, resolved path.

    Raises:
        OperatorError: Another simulation is running in the folder.
    """
    folder.mkdir(parents=True, exist_ok=True)
    descriptor = os.open(folder, os.O_RDONLY | os.O_CLOEXEC)
    try:
        if not try_lock(descriptor):
            raise OperatorError(f"another simulation is running in {folder}: wait, or use another folder")
        yield _move_earlier_results(folder.resolve())
    finally:
        unlock(descriptor)


def memory_disk() -> str | None:
    """Return a folder in memory with more than 2 GiB of free space, or None if there is none.

    It suits a simulation's models and updates, which are written and read only once.
    """
    shm = Path("/dev/shm")
    if shm.is_dir() and os.access(shm, os.W_OK) and shutil.disk_usage(shm).free > 2 << 30:
        return str(shm)
    return None


def _move_earlier_results(folder: Path) -> dict[Path, Path]:
    names = (path.relative_to(folder).as_posix() for path in (*folder.glob("*"), *folder.glob("clients/*")))
    results = [name for name in names if _RESULT.fullmatch(name)]
    if not any(name.startswith("version-") for name in results):
        return {}

    subfolders = (folder / f"earlier-{number}" for number in count(1))
    subfolder = next(path for path in subfolders if not path.exists())
    new_paths = {folder / name: subfolder / name for name in results}
    for path, new_path in new_paths.items():
        new_path.parent.mkdir(parents=True, exist_ok=True)
        shutil.move(path, new_path)

    log.warning(f"the files of an earlier simulation were moved to {subfolder}")
    return new_paths
