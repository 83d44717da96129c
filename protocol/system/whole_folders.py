"""Write folders so that a killed command can be repeated, and that the repetition removes what it has left."""

import glob
import os
import shutil
import sys
from collections.abc import Generator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from ..errors import OperatorError
from .locks import try_lock, unlock

_SCRATCH = ".murmur-partial"


@contextmanager
def whole_folder(folder: Path) -> Generator[Path]:
    """Yield an empty folder, whose content is in `folder` once the block has ended. Raises as `require_empty` does."""
    require_empty(folder)
    with scratch_folder(folder) as scratch:
        content = scratch / "content"
        content.mkdir()
        yield content

        if folder.exists():  # it may be a mount point or a shell's working folder, so it is not replaced
            for path in [*content.iterdir()]:
                path.rename(folder / path.name)
        else:
            content.rename(folder)


@contextmanager
def scratch_folder(target: Path) -> Generator[Path]:
    """Yield a hidden, temporary folder on the disk of a file or folder that is about to be written."""
    parent, prefix = (target, f"{_SCRATCH}-") if target.is_dir() else (target.parent, f".{target.name}{_SCRATCH}-")
    parent.mkdir(parents=True, exist_ok=True)
    for leftover in parent.glob(f"{glob.escape(prefix)}*"):
        with suppress(OSError), _locking(leftover) as is_abandoned:
            if is_abandoned:
                shutil.rmtree(leftover)

    with TemporaryDirectory(dir=parent, prefix=prefix) as scratch, _locking(Path(scratch)):
        yield Path(scratch)


def require_empty(folder: Path) -> None:
    """Raise OperatorError if the folder exists and has anything but scratch folders."""
    if not folder.exists():
        return
    if not folder.is_dir() or any(not path.name.startswith(_SCRATCH) for path in folder.iterdir()):
        raise OperatorError(f"{folder} is not empty: choose another folder")


@contextmanager
def _locking(folder: Path) -> Generator[bool]:
    """Lock a folder within the block, and yield False if it is in use, or if the system has no locks."""
    with ExitStack() as stack:
        is_locked = False
        if sys.platform != "win32":
            descriptor = os.open(folder, os.O_RDONLY)
            stack.callback(unlock, descriptor)
            is_locked = try_lock(descriptor, strict=True)
        yield is_locked
