"""Local copies of remote blobs; the least recently used ones are deleted first."""

import os
import time
import uuid
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from .disk import Disk

LIMIT_BYTES = 32 << 30
IN_USE_S = 900.0  # a path may be opened this long after it was returned: by a delayed response or a long sum
UNFINISHED_PREFIX = "new-"  # of files that are still being written


class _CachedFile(NamedTuple):
    used_at: float
    size: int
    path: Path


class Cache:
    """A folder of files named by their SHA-256, which several processes may use.

    A file's modification time is that of its last use. The cache may exceed its limit if more files are in use.
    """

    def __init__(self, folder: Path, *, limit_bytes: int, disk: Disk) -> None:
        self._folder = folder
        self._limit_bytes = limit_bytes
        self._disk = disk
        folder.mkdir(parents=True, exist_ok=True)

    def find(self, sha256: str) -> Path | None:
        """Return the path of a blob's copy and mark it as used; None if there is no copy."""
        path = self._folder / sha256
        try:
            with self._disk.reporting_errors(size=0, folder=self._folder):
                self._disk.touch(path)
        except FileNotFoundError:
            return None
        return path

    @contextmanager
    def new(self, size: int = 0) -> Generator[Path]:
        """Yield a path for a new file of this size. The file is deleted after the block, unless `put` has added it."""
        self._make_room(size)
        path = self._folder / f"{UNFINISHED_PREFIX}{uuid.uuid4().hex}"
        try:
            with self._disk.reporting_errors(size=0, folder=self._folder):
                yield path
        finally:
            self._disk.unlink(path)

    def put(self, path: Path, sha256: str) -> Path:
        """Add a file whose hash was verified, and return its new path.

        The file is synced first, so that after a power loss no name refers to missing data.
        """
        file = self._disk.open(path, os.O_RDWR)
        try:
            self._disk.sync(file)
        finally:
            os.close(file)

        target = self._folder / sha256
        self._disk.touch(path)
        self._disk.rename(path, target)
        self._make_room(0)
        return target

    def drop(self, sha256: str) -> None:
        self._disk.unlink(self._folder / sha256)

    def sweep(self, stored: set[str], *, grace_s: float) -> None:
        """Delete unused copies of blobs that are no longer `stored`, and unfinished files older than `grace_s`."""
        now = time.time()
        for file in self._files():
            if file.path.name.startswith(UNFINISHED_PREFIX):
                is_garbage = file.used_at < now - grace_s  # its process has died
            else:
                is_garbage = file.path.name not in stored and file.used_at < now - IN_USE_S
            if is_garbage:
                self._disk.unlink(file.path)

    def _make_room(self, size: int) -> None:
        """Delete the least recently used files until the limit and the disk allow `size` more bytes.

        Files that are unfinished or may still be in use stay, even if that leaves too little space.
        """
        oldest_first = sorted(self._files())
        over_limit_bytes = sum(file.size for file in oldest_first) + size - self._limit_bytes
        needed_bytes = size + self._disk.reserve(self._folder)
        free_bytes, _ = self._disk.space(self._folder)
        bytes_to_free = max(over_limit_bytes, needed_bytes - free_bytes)

        for file in oldest_first:
            if bytes_to_free <= 0 or file.used_at > time.time() - IN_USE_S:
                break
            if not file.path.name.startswith(UNFINISHED_PREFIX):
                self._disk.unlink(file.path)
                bytes_to_free -= file.size

    def _files(self) -> Generator[_CachedFile]:
        for path in self._folder.iterdir():
            try:
                status = path.stat()
            except FileNotFoundError:  # another process has deleted it
                continue
            yield _CachedFile(status.st_mtime, status.st_size, path)
