"""System calls for durable files; tests replace them to simulate failures."""

import errno
import fcntl
import os
import shutil
import threading
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path

from rich import filesize

from murmur.protocol.errors import StorageDenied, StorageFull
from murmur.protocol.reasons import Why
from murmur.protocol.system.files import FULL

RESERVE_BYTES = 64 << 20  # reserve for a database on the same disk, so that it can record why a run is paused
RESERVE_DIVISOR = 20  # on small disks, the reserve is only the disk's size divided by this
_SLOW_TO_FREE_BYTES = 1 << 23
DENIED = (errno.EACCES, errno.EPERM, errno.EROFS)  # the error numbers of missing rights and of a read-only disk


@contextmanager
def freeing_later(path: Path) -> Generator[None]:
    """Let the block delete a file at once, and leave it to a thread to free its space: 0.1 s for every 100 MB."""
    file = None
    with suppress(OSError):  # the block reports what matters
        if path.stat().st_size > _SLOW_TO_FREE_BYTES:
            file = path.open("rb")
    try:
        yield
    finally:
        if file is not None:
            threading.Thread(target=file.close, name="free space").start()


class Disk:
    """The file operations of blob storage. A file is durable after `sync`, its name after `sync_folder`."""

    def open(self, path: Path, flags: int) -> int:
        return os.open(path, flags | os.O_CLOEXEC, 0o666)

    def lock(self, file: int, *, shared: bool = False) -> None:
        """Wait for an advisory lock, which is released when the file is closed; works between threads and processes."""
        fcntl.flock(file, fcntl.LOCK_SH if shared else fcntl.LOCK_EX)

    def write(self, file: int, data: bytes) -> None:
        """Append all of the data."""
        remaining = memoryview(data)
        while remaining:
            written = os.write(file, remaining)
            remaining = remaining[written:]

    def truncate(self, file: int, size: int) -> None:
        os.ftruncate(file, size)

    def sync(self, file: int) -> None:
        os.fsync(file)

    def sync_folder(self, folder: Path) -> None:
        file = os.open(folder, os.O_RDONLY | os.O_CLOEXEC)
        try:
            os.fsync(file)
        finally:
            os.close(file)

    def mkdir(self, folder: Path) -> None:
        folder.mkdir(exist_ok=True)

    def rename(self, source: Path, target: Path) -> None:
        source.replace(target)

    def unlink(self, path: Path) -> None:
        with reporting_denial():
            path.unlink(missing_ok=True)

    def touch(self, path: Path) -> None:
        """Set a file's modification time to now; raises FileNotFoundError if it does not exist."""
        os.utime(path)

    def space(self, folder: Path) -> tuple[int, int]:
        """Return the free and the total bytes of a folder's file system."""
        usage = shutil.disk_usage(folder)
        return usage.free, usage.total

    def reserve(self, folder: Path) -> int:
        """Return the bytes that blobs must leave free on a folder's file system."""
        _, total = self.space(folder)
        return min(RESERVE_BYTES, total // RESERVE_DIVISOR)

    def require(self, folder: Path, size: int) -> None:
        """Raise StorageFull unless `size` bytes and the reserve fit."""
        free, _ = self.space(folder)
        needed = size + self.reserve(folder)
        if free < needed:
            raise _storage_full(Why.SPACE_FREE(free=filesize.decimal(free)), free, needed)

    @contextmanager
    def reporting_errors(self, size: int, folder: Path) -> Generator[None]:
        """Convert the block's OSError for a full disk or an exceeded quota to StorageFull, or else to StorageDenied.

        `size` is the number of bytes that the block writes to `folder`, for the message; 0 if it is unknown.
        """
        try:
            with reporting_denial():
                yield
        except OSError as error:
            if error.errno not in FULL:
                raise
            free, _ = self.space(folder)
            cause = Why.QUOTA_USED() if error.errno == errno.EDQUOT else Why.SPACE_FREE(free=filesize.decimal(free))
            raise _storage_full(cause, free, size) from error


@contextmanager
def reporting_denial() -> Generator[None]:
    """Convert the block's OSError for missing permissions or a read-only file system to StorageDenied."""
    try:
        yield
    except OSError as error:
        if error.errno not in DENIED:
            raise
        raise StorageDenied(Why.STORAGE_DENIED(what=Why.FOLDER_RIGHTS(), why=os.strerror(error.errno))) from error


def _storage_full(cause: str, free: int, needed: int) -> StorageFull:
    if needed:
        cause = Why.SPACE_NEEDED(what=cause, needed=filesize.decimal(needed))
    return StorageFull(Why.DISK_FULL(what=cause), free_bytes=free, needed_bytes=needed)
