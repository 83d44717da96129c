"""Blobs as files in a folder, on a local disk or one shared by several machines.

sha256/ab/<hash>      a blob; never changed, only deleted
parts/<upload>        a current upload; its size is its progress
lock                  shared while a blob is named or renewed, exclusive while one is garbage-collected
"""

from __future__ import annotations

import os
import uuid
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path
from typing import Any

from murmur.protocol.encoding import DIGEST
from murmur.protocol.errors import BadUpdate, NotFound, TooLarge, WrongOffset

from .contract import Swept, checked_digest, checked_part, hash_file, other_bytes
from .digests import Digests
from .disk import Disk

NEW = "new-"


def blob_file(root: Path, sha256: str) -> Path:
    """The path of this hash's blob in the folder `root`."""
    return root / "sha256" / checked_digest(sha256)[:2] / sha256


class FolderBlobs:
    """Blobs in a folder, which is created if necessary."""

    def __init__(self, root: Path, disk: Disk | None = None) -> None:
        self.root = root
        self.failpoint: Callable[[str], None] = lambda name: None
        self._disk = disk or Disk()
        self._digests = Digests()
        self._blobs = root / "sha256"
        self._parts = root / "parts"
        self._lock = root / "lock"
        root.parent.mkdir(parents=True, exist_ok=True)
        with self._disk.room_for(0, root.parent):
            for folder in (root, self._blobs, self._parts):
                self._disk.mkdir(folder)
            os.close(self._disk.open(self._lock, os.O_RDWR | os.O_CREAT))
            for folder in (root.parent, root):
                self._disk.sync_folder(folder)

    @property
    def location(self) -> str:
        return str(self.root.absolute())

    def __reduce__(self) -> tuple[Any, ...]:
        return _opened_once, (self.root.absolute(),)

    def has(self, sha256: str) -> bool:
        return self._path(sha256).is_file()

    def path(self, sha256: str) -> Path:
        path = self._path(sha256)
        if not path.is_file():
            raise NotFound(f"no blob {sha256[:12]}…")
        return path

    def keep(self, sha256: str) -> Path:
        path = self._path(sha256)
        try:
            with self._disk.room_for(0, self.root), self._sweeping(shared=True):
                self._disk.touch(path)
                self._sync_name(path)  # the process that named it may have died before syncing
        except FileNotFoundError:
            raise NotFound(f"no blob {sha256[:12]}…") from None
        return path

    def part_size(self, part: str) -> int:
        try:
            return self._part(part).stat().st_size
        except FileNotFoundError:
            return 0

    def append(self, part: str, offset: int, data: bytes, *, limit_bytes: int) -> int:
        with self._disk.room_for(len(data), self.root), self._opened(part, create=offset == 0) as file:
            size = 0 if file is None else os.fstat(file).st_size
            if file is None or offset != size:
                raise WrongOffset(f"the upload continues at byte {size}, not {offset}", offset=size)
            if size + len(data) > limit_bytes:
                raise TooLarge(f"the upload exceeds its announced size of {limit_bytes} bytes")
            self.require(len(data))
            self.failpoint("before append")
            self._write(part, file, size, data)
            self.failpoint("after append")
            return size + len(data)

    def _write(self, part: str, file: int, size: int, data: bytes) -> None:
        hasher = self._digests.take(part, file)
        hashing = self._digests.feed(hasher, data) if hasher else None
        try:
            self._disk.write(file, data)
        except OSError:
            self._disk.truncate(file, size)
            raise
        finally:
            if hashing:
                hashing.result()
        self._disk.send_out(file, size, len(data))
        if hasher:
            self._digests.put(part, file, hasher)

    def part_sha256(self, part: str) -> str:
        with self._opened(part) as file:
            return "" if file is None else hash_file(self._part(part))

    def finish(self, part: str, sha256: str) -> Path:
        if found := self._find_again(sha256):
            self.discard(part)
            return found
        with self._disk.room_for(0, self.root), self._opened(part) as file:
            if file is None:
                if found := self._find_again(sha256):  # another call has finished it meanwhile
                    return found
                raise BadUpdate("nothing has been uploaded")
            hasher = self._digests.take(part, file)
            got = hasher.hexdigest() if hasher else hash_file(self._part(part))
            if got != sha256:
                self._disk.unlink(self._part(part))
                raise other_bytes(got, sha256)
            return self._name(self._part(part), file, sha256)

    def discard(self, part: str) -> None:
        with self._opened(part) as file:  # waits while another call finishes it
            if file is not None:
                self._disk.unlink(self._part(part))

    @contextmanager
    def new(self) -> Generator[Path]:
        path = self._parts / f"{NEW}{uuid.uuid4().hex}"
        try:
            with self._disk.room_for(0, self.root):
                yield path
        finally:
            self._disk.unlink(path)

    def adopt(self, path: Path) -> str:
        sha256 = hash_file(path)
        if self._find_again(sha256):
            return sha256
        file = self._disk.open(path, os.O_RDWR)
        try:
            self._name(path, file, sha256)
        finally:
            os.close(file)
        return sha256

    def delete(self, sha256: str) -> None:
        self._disk.unlink(self._path(sha256))

    def stored(self) -> set[str]:
        return {path.name for path in self._blobs.glob("??/*") if DIGEST.fullmatch(path.name)}

    def room(self) -> float:
        return self._disk.space(self.root)[0]

    def require(self, size: int) -> None:
        self._disk.require(self.root, size)

    def sweep(
        self, named: Callable[[], set[str]] | set[str], live_parts: set[str], *, grace_s: float, now: float
    ) -> Swept:
        old = {path.name for path, _ in _older(map(self._path, self.stored()), now - grace_s)}
        needed = named() if callable(named) else named
        blobs = freed = parts = 0
        for sha256 in sorted(old - needed):
            self.failpoint("before sweep")
            with self._sweeping():
                for path, size in _older([self._path(sha256)], now - grace_s):  # it may have been renewed meanwhile
                    self._disk.unlink(path)
                    blobs = blobs + 1
                    freed = freed + size
        for path, _ in _older(self._parts.iterdir(), now - grace_s):
            if path.name not in live_parts:
                if path.name.startswith("."):  # not an upload, but the temporary file of a killed process
                    self._disk.unlink(path)
                else:
                    self.discard(path.name)
                parts += 1
        return Swept(blobs=blobs, bytes=freed, parts=parts)

    def _find_again(self, sha256: str) -> Path | None:
        try:
            return self.keep(sha256)
        except NotFound:
            return None

    def _name(self, source: Path, file: int, sha256: str) -> Path:
        """Name a complete and verified file after making it durable."""
        target = self._path(sha256)
        self._disk.mkdir(target.parent)
        self.failpoint("before sync")
        try:
            self._disk.sync(file)
        except OSError:
            # after a failed sync, the content on disk is unknown, so it must be uploaded again
            self._disk.unlink(source)
            raise
        self.failpoint("before rename")
        with self._sweeping(shared=True):
            self._disk.touch(source)
            self._disk.rename(source, target)
        self.failpoint("after rename")
        self._sync_name(target)
        self.failpoint("after sync")
        return target

    def _sync_name(self, path: Path) -> None:
        for folder in (path.parent, path.parent.parent):
            self._disk.sync_folder(folder)

    @contextmanager
    def _sweeping(self, *, shared: bool = False) -> Generator[None]:
        file = self._disk.open(self._lock, os.O_RDWR)
        try:
            self._disk.lock(file, shared=shared)
            yield
        finally:
            os.close(file)

    @contextmanager
    def _opened(self, part: str, *, create: bool = False) -> Generator[int | None]:
        """The locked file of an upload; None if it does not exist."""
        path = self._part(part)
        file = self._lock_file(path, os.O_RDWR | os.O_APPEND | (os.O_CREAT if create else 0))
        try:
            yield file
        finally:
            if file is not None:
                os.close(file)

    def _lock_file(self, path: Path, flags: int) -> int | None:
        while True:
            try:
                file = self._disk.open(path, flags)
            except FileNotFoundError:
                return None
            self._disk.lock(file)
            try:
                if os.path.samestat(os.fstat(file), path.stat()):
                    return file
            except FileNotFoundError:
                pass
            os.close(file)  # the upload was finished or discarded while waiting for the lock, so check again

    def _path(self, sha256: str) -> Path:
        return blob_file(self.root, sha256)

    def _part(self, part: str) -> Path:
        return self._parts / checked_part(part)


@lru_cache(maxsize=1)
def _opened_once(root: Path) -> FolderBlobs:
    """The aggregation worker receives its blobs with every sum, and opening them waits for the disk twice."""
    return FolderBlobs(root)


def _older(paths: Iterable[Path], than: float) -> Generator[tuple[Path, int]]:
    """Paths, with their sizes, that were last used before a time; skips those that disappear."""
    for path in paths:
        try:
            found = path.stat()
        except FileNotFoundError:
            continue
        if found.st_mtime < than:
            yield path, found.st_size
