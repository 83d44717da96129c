"""The folder where a coordinator or an agent keeps its data: whether this user can write there, and what helps."""

from __future__ import annotations

import errno
import os
import shlex
from collections.abc import Collection
from pathlib import Path
from tempfile import TemporaryFile

from ..errors import OperatorError
from .platforms import other_system

SHARED_MEMORY = Path("/dev/shm")
LOCKS = ("lock", "agent.lock")  # everyone can write to a new volume; these files show who has used it before
OF_VOLUMES = ("lost+found", ".snapshot")  # a new ext4 or NetApp volume has these folders


def is_empty(folder: Path, *, besides: Collection[str] = ()) -> bool:
    """Whether a folder has only what a new volume has, and these names."""
    return all(path.name in (*OF_VOLUMES, *besides) for path in folder.iterdir())


def require_shared_memory(what: str, folder: Path = SHARED_MEMORY) -> None:
    """Raise OperatorError with what helps if processes cannot share memory here. what: needs it, in words."""
    if not folder.is_dir() or not os.access(folder, os.W_OK):
        remedy = "use Linux" if other_system() else "start the container with `--shm-size=2g`"
        raise OperatorError(f"{folder} is missing or read-only, {what}: {remedy}")


def require_writable(folder: Path) -> None:
    """Make the folder if there is none; raises OperatorError with the command that lets this user write there."""
    checked = folder
    try:
        folder.mkdir(parents=True, exist_ok=True)
        TemporaryFile(dir=folder).close()
        for checked in filter(Path.exists, (folder / name for name in LOCKS)):
            checked.open("a").close()
    except OSError as error:
        if error.errno not in (errno.EACCES, errno.EPERM, errno.EROFS):
            raise
        if error.errno == errno.EROFS:
            helps = f"it is read-only. Mount a volume there, with `--volume murmur:{folder.absolute()}` for a container"
            raise OperatorError(f"cannot write to {folder}: {helps}") from None
        user, name = os.geteuid(), shlex.quote(str(folder.absolute()))
        if folder.exists():
            said = f"it belongs to user {checked.stat().st_uid}, this process runs as user {user}"
            helps = f"`sudo chown -R {user} {name}`; for a container, with the mounted folder's path on its host"
        else:  # never a command that gives away the folder above
            said, helps = f"user {user} cannot create it", f"`sudo install -d -o {user} -m 700 {name}`"
        raise OperatorError(f"cannot write to {folder}: {said}. Run {helps}") from None
