"""Local copies of remote blobs; the least recently used ones are deleted first."""

from __future__ import annotations

import os
import time
import uuid
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from .disk import Disk

LIMIT_BYTES = 32 << 30
IN_USE_S = 900.0  # a path may be opened this long after it was returned: by a delayed response or a long sum
NEW = "new-"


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
        path = self._folder / sha256
        try:
            with self._disk.room_for(0, self._folder):
                self._disk.touch(path)
        except FileNotFoundError:
            return None
        return path

    @contextmanager
    def new(self, size: int = 0) -> Generator[Path]:
        """A path for a new file of this size, which is deleted unless `put` accepts it."""
        self._make_room(size)
        path = self._folder / f"{NEW}{uuid.uuid4().hex}"
        try:
            with self._disk.room_for(0, self._folder):
                yield path
        finally:
            self._disk.unlink(path)

    def put(self, path: Path, sha256: str) -> Path:
        """Add a file with a verified hash. It is synced, so that after a power loss no name refers to missing data."""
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
        """Delete copies of deleted blobs, and unfinished files of dead processes."""
        now = time.time()
        for used, _, path in self._files():
            gone = path.name not in stored and not path.name.startswith(NEW)
            if used < now - (IN_USE_S if gone else grace_s) and (gone or path.name.startswith(NEW)):
                self._disk.unlink(path)

    def _make_room(self, size: int) -> None:
        """Delete the least recently used files until the limit and the disk allow `size` more bytes."""
        files = sorted(self._files())
        too_many = sum(used_bytes for _, used_bytes, _ in files) + size - self._limit_bytes
        missing = size + self._disk.reserve(self._folder) - self._disk.space(self._folder)[0]
        for used, used_bytes, path in files:
            if max(too_many, missing) <= 0 or used > time.time() - IN_USE_S:
                break
            if not path.name.startswith(NEW):
                self._disk.unlink(path)
                too_many = too_many - used_bytes
                missing = missing - used_bytes

    def _files(self) -> Generator[tuple[float, int, Path]]:
        for path in self._folder.iterdir():
            try:
                found = path.stat()
            except FileNotFoundError:
                continue
            yield found.st_mtime, found.st_size, path
