"""Checks of the folder where a coordinator or an agent keeps its data, with remedies if it can't be used."""

import errno
import os
import shlex
from collections.abc import Collection
from pathlib import Path
from tempfile import TemporaryFile

from ..errors import OperatorError
from .platforms import other_system

SHARED_MEMORY = Path("/dev/shm")
LOCK_FILES = ("lock", "agent.lock")  # everyone can write to a new volume; these files show who has used it before
NEW_VOLUME_FOLDERS = ("lost+found", ".snapshot")  # a new ext4 or NetApp volume has these


def is_empty(folder: Path, *, besides: Collection[str] = ()) -> bool:
    """Return whether a folder has only what a new volume has, and the names in `besides`."""
    return all(path.name in (*NEW_VOLUME_FOLDERS, *besides) for path in folder.iterdir())


def require_shared_memory(what: str, folder: Path = SHARED_MEMORY) -> None:
    """Raise OperatorError with a remedy if processes cannot share memory here.

    Args:
        what: A clause for the message, such as "which the aggregation worker needs".
        folder: Where the system keeps shared memory.
    """
    if not folder.is_dir() or not os.access(folder, os.W_OK):
        remedy = "use Linux" if other_system() else "start the container with `--shm-size=2g`"
        raise OperatorError(f"{folder} is missing or read-only, {what}: {remedy}")


def require_writable(folder: Path) -> None:
    """Create the folder if it is missing, and check that this user can write to it and to its lock files.

    Raises:
        OperatorError: The folder is read-only, or the user lacks the permission. The message names the remedy.
    """
    checked_path = folder
    try:
        folder.mkdir(parents=True, exist_ok=True)
        TemporaryFile(dir=folder).close()
        for name in LOCK_FILES:
            if (folder / name).exists():
                checked_path = folder / name
                checked_path.open("a").close()
    except OSError as error:
        if error.errno == errno.EROFS:
            remedy = f"Mount a volume there, with `--volume murmur:{folder.absolute()}` for a container"
            raise OperatorError(f"cannot write to {folder}: it is read-only. {remedy}") from None
        if error.errno in (errno.EACCES, errno.EPERM):
            raise _permission_error(folder, checked_path) from None
        raise


def require_readable_data(path: Path) -> None:
    """Raise OperatorError unless this user can open an open task's file or folder. Its fact `cause` names the error."""
    try:
        os.close(os.open(path, os.O_RDONLY | os.O_NONBLOCK))
    except OSError as error:
        message = f"the data of the open task can't be read ({path}: {error.strerror})"
        raise OperatorError(message, cause=type(error).__name__) from None


def _permission_error(folder: Path, refused_path: Path) -> OperatorError:
    """Return an error with the command that gives this user the folder. `refused_path` is it or a file in it."""
    user = os.geteuid()
    quoted_folder = shlex.quote(str(folder.absolute()))
    if folder.exists():
        cause = f"it belongs to user {refused_path.stat().st_uid}, this process runs as user {user}"
        remedy = f"`sudo chown -R {user} {quoted_folder}`; for a container, with the mounted folder's path on its host"
    else:  # never suggest a command that gives away the parent folder
        cause = f"user {user} cannot create it"
        remedy = f"`sudo install -d -o {user} -m 700 {quoted_folder}`"
    return OperatorError(f"cannot write to {folder}: {cause}. Run {remedy}")


def bases_folder() -> Path:
    """Return the folder of this machine's pretrained models: MURMUR_BASES, or else ~/.cache/murmur/bases."""
    return Path(os.path.expanduser(os.environ.get("MURMUR_BASES") or "~/.cache/murmur/bases"))
