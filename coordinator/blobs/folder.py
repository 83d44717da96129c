"""Blobs as files in a folder, on a local disk or one shared by several machines.

sha256/ab/<hash>      a blob; never changed, only deleted
parts/<upload>        a current upload; its size is its progress
updates/<hash>        an empty mark of a blob; each `Mark` has such a folder
storage-id            the id that the folder shares with its database
collected-at          the time of the last garbage collection
lock                  shared while a blob is named or renewed, exclusive while one is garbage-collected
"""

import os
import uuid
from collections.abc import Callable, Collection, Generator, Iterable
from contextlib import contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

from murmur.protocol.encoding import DIGEST
from murmur.protocol.errors import BadUpdate, NotFound, TooLarge, WrongOffset
from murmur.protocol.system.files import file_sha256, start_writeback, whole_file

from .contract import (
    COLLECTED_FILE,
    ID_FILE,
    ChooseGarbage,
    Mark,
    Swept,
    checked_digest,
    checked_part,
    hash_mismatch,
)
from .digests import Digests
from .disk import Disk, freeing_later, reporting_denial

UNFINISHED_PREFIX = "new-"  # of the files of `new`, which are stored next to the uploads


def blob_file(root: Path, sha256: str) -> Path:
    """Return the path of this hash's blob in the folder `root`."""
    return root / "sha256" / checked_digest(sha256)[:2] / sha256


class FolderBlobs:
    """The implementation of `Blobs` for a folder, which is created if necessary."""

    def __init__(self, root: Path, disk: Disk | None = None, *, create: bool = True) -> None:
        """Open the folder. Without `create`, nothing is written, and a missing folder reads as an empty one."""
        self.root = root
        self.failpoint: Callable[[str], None] = lambda name: None  # tests crash the process at named steps
        self._disk = disk or Disk()
        self._digests = Digests()
        self._blobs_folder = root / "sha256"
        self._uploads_folder = root / "parts"
        self._lock_path = root / "lock"
        if create:
            self._create_folders()

    def _create_folders(self) -> None:
        """Create the folders and the lock file if they are missing, and make them durable."""
        root = self.root
        root.parent.mkdir(parents=True, exist_ok=True)
        with self._disk.reporting_errors(size=0, folder=root.parent):
            for folder in (root, self._blobs_folder, self._uploads_folder):
                self._disk.mkdir(folder)
            os.close(self._disk.open(self._lock_path, os.O_RDWR | os.O_CREAT))
            for folder in (root.parent, root):
                self._disk.sync_folder(folder)

    @property
    def location(self) -> str:
        return str(self.root.absolute())

    def __reduce__(self) -> tuple[Any, ...]:
        return _open_cached, (self.root.absolute(),)

    def id(self) -> str:
        return self._read_note(ID_FILE)

    def set_id(self, id: str, *, replace: bool = False) -> None:
        with self._disk.reporting_errors(size=0, folder=self.root), self._collection_lock():
            if replace or not self.id():
                with whole_file(self.root / ID_FILE) as file:
                    file.write(f"{id}\n".encode())
            self._disk.sync_folder(self.root)

    def collected_at(self) -> int:
        return int(self._read_note(COLLECTED_FILE) or 0)

    def set_collected_at(self, seconds: int) -> None:
        with self._disk.reporting_errors(size=0, folder=self.root), whole_file(self.root / COLLECTED_FILE) as file:
            file.write(f"{seconds}\n".encode())

    @reporting_denial()
    def has(self, sha256: str) -> bool:
        return self._blob_path(sha256).is_file()

    @reporting_denial()
    def path(self, sha256: str) -> Path:
        path = self._blob_path(sha256)
        if not path.is_file():
            raise NotFound(f"no blob {sha256[:12]}…")
        return path

    def keep(self, sha256: str) -> Path:
        path = self._blob_path(sha256)
        try:
            with self._disk.reporting_errors(size=0, folder=self.root), self._collection_lock(shared=True):
                self._disk.touch(path)
                self._sync_name(path)  # the process that named it may have died before syncing
        except FileNotFoundError:
            raise NotFound(f"no blob {sha256[:12]}…") from None
        return path

    @reporting_denial()
    def part_size(self, part: str) -> int:
        try:
            return self._upload_path(part).stat().st_size
        except FileNotFoundError:
            return 0

    def append(self, part: str, offset: int, data: bytes, *, limit_bytes: int) -> int:
        """Append to the upload named `part` under its file's lock, and return the new size. Only offset 0 starts one.

        Raises:
            WrongOffset: `offset` is not the upload's current size.
            TooLarge: The upload would exceed `limit_bytes`.
            StorageFull: There is not enough free space.
        """
        with (
            self._disk.reporting_errors(len(data), self.root),
            self._locked_upload(part, create=offset == 0) as file,
        ):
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
        """Append data to an upload's locked file of `size` bytes, and to its running hash if there is one.

        After a failed write, the file is cut back to `size`, and the hash is forgotten.
        """
        hasher = self._digests.pop(part, file)
        hashing = self._digests.start_hashing(hasher, data) if hasher else None
        try:
            self._disk.write(file, data)
        except OSError:
            self._disk.truncate(file, size)
            raise
        finally:
            if hashing:
                hashing.result()

        start_writeback(file, size, len(data))
        if hasher:
            self._digests.put(part, file, hasher)

    def part_sha256(self, part: str) -> str:
        with self._locked_upload(part) as file:
            return "" if file is None else file_sha256(self._upload_path(part))

    def finish(self, part: str, sha256: str) -> Path:
        """Check an upload's hash, make it a blob, and return the blob's path.

        If the blob exists already, the upload is discarded, and the blob is renewed: its grace period before garbage
        collection starts again.

        Raises:
            BadUpdate: Nothing was uploaded, or the hash differs; the upload is then deleted.
        """
        if existing := self._keep_if_stored(sha256):
            self.discard(part)
            return existing

        with self._disk.reporting_errors(size=0, folder=self.root), self._locked_upload(part) as file:
            if file is None:
                if existing := self._keep_if_stored(sha256):  # another call has finished it meanwhile
                    return existing
                raise BadUpdate("nothing has been uploaded")

            hasher = self._digests.pop(part, file)
            # A hasher has read the bytes as they arrived. Without one, the file is read again.
            actual_sha256 = hasher.hexdigest() if hasher else file_sha256(self._upload_path(part))
            if actual_sha256 != sha256:
                self._disk.unlink(self._upload_path(part))
                raise hash_mismatch(actual_sha256, sha256)
            return self._rename_to_blob(self._upload_path(part), file, sha256)

    @reporting_denial()
    def discard(self, part: str) -> None:
        with self._locked_upload(part) as file:  # waits while another call finishes it
            if file is not None:
                self._disk.unlink(self._upload_path(part))

    @contextmanager
    def new(self) -> Generator[Path]:
        path = self._uploads_folder / f"{UNFINISHED_PREFIX}{uuid.uuid4().hex}"
        try:
            with self._disk.reporting_errors(size=0, folder=self.root):
                yield path
        finally:
            self._disk.unlink(path)

    @reporting_denial()
    def adopt(self, path: Path, mark: Mark | None = None) -> str:
        sha256 = file_sha256(path)
        if mark is not None:
            self.mark(mark, sha256)

        if self._keep_if_stored(sha256):
            return sha256

        file = self._disk.open(path, os.O_RDWR)
        try:
            self._rename_to_blob(path, file, sha256)
        finally:
            os.close(file)
        return sha256

    def delete(self, sha256: str) -> None:
        path = self._blob_path(sha256)
        with freeing_later(path):
            self._disk.unlink(path)
        self.unmark(Mark.UPDATE, [sha256])

    @reporting_denial()
    def delete_unused(self, sha256: str, *, since: float) -> bool:
        with self._collection_lock():
            for path, _ in _last_used_before([self._blob_path(sha256)], since):
                self._disk.unlink(path)
                return True
        return False

    def mark(self, mark: Mark, sha256: str) -> None:
        path = self._mark_path(mark, sha256)
        with self._disk.reporting_errors(size=0, folder=self.root):
            self._disk.mkdir(path.parent)
            os.close(self._disk.open(path, os.O_WRONLY | os.O_CREAT))

    def unmark(self, mark: Mark, hashes: Collection[str]) -> None:
        for sha256 in hashes:
            self._disk.unlink(self._mark_path(mark, sha256))

    @reporting_denial()
    def marked(self, mark: Mark) -> dict[str, float]:
        marked_at: dict[str, float] = {}
        for path in (self.root / mark).glob("*"):
            if DIGEST.fullmatch(path.name):
                with suppress(FileNotFoundError):  # another process has removed it
                    marked_at[path.name] = path.stat().st_mtime
        return marked_at

    def stored(self) -> set[str]:
        return {path.name for path in self._blobs_folder.glob("??/*") if DIGEST.fullmatch(path.name)}

    def room(self) -> float:
        free_bytes, _ = self._disk.space(self.root)
        return free_bytes

    def require(self, size: int) -> None:
        self._disk.require(self.root, size)

    def sweep(self, choose_garbage: ChooseGarbage, live_parts: set[str], *, grace_s: float, now: float) -> Swept:
        """Delete the chosen blobs and abandoned uploads that were last used more than `grace_s` before `now`.

        `live_parts` has the names of the uploads that may continue.
        """
        cutoff = now - grace_s
        garbage_paths = map(self._blob_path, choose_garbage(self.stored()))
        old_garbage = {path.name: size for path, size in _last_used_before(garbage_paths, cutoff)}

        deleted_blobs = 0
        freed_bytes = 0
        for sha256, size in sorted(old_garbage.items()):
            self.failpoint("before sweep")
            if self.delete_unused(sha256, since=cutoff):  # the blob may have been renewed meanwhile
                deleted_blobs += 1
                freed_bytes += size

        deleted_uploads = self._delete_abandoned_uploads(live_parts, cutoff)
        return Swept(blobs=deleted_blobs, bytes=freed_bytes, parts=deleted_uploads)

    def _delete_abandoned_uploads(self, live_parts: set[str], cutoff: float) -> int:
        """Delete the uploads that are not live and were last written before `cutoff`; return their number."""
        deleted = 0
        for path, _ in _last_used_before(self._uploads_folder.iterdir(), cutoff):
            if path.name in live_parts:
                continue
            if path.name.startswith("."):  # not an upload, but the temporary file of a killed process
                self._disk.unlink(path)
            else:
                self.discard(path.name)
            deleted += 1
        return deleted

    def _keep_if_stored(self, sha256: str) -> Path | None:
        try:
            return self.keep(sha256)
        except NotFound:
            return None

    def _rename_to_blob(self, source: Path, source_descriptor: int, sha256: str) -> Path:
        """Make a complete and verified file durable, rename it to its blob's path, and return that path.

        The content is synced before the rename and the folders after it, so a crash never leaves an incomplete blob.
        """
        target = self._blob_path(sha256)
        self._disk.mkdir(target.parent)

        self.failpoint("before sync")
        try:
            self._disk.sync(source_descriptor)
        except OSError:
            # After a failed sync, the content on disk is unknown, so it must be uploaded again.
            self._disk.unlink(source)
            raise

        self.failpoint("before rename")
        with self._collection_lock(shared=True):
            self._disk.touch(source)  # its grace period starts now
            self._disk.rename(source, target)
        self.failpoint("after rename")

        self._sync_name(target)
        self.failpoint("after sync")
        return target

    def _sync_name(self, path: Path) -> None:
        """Make a blob's name durable, by syncing its folder and the folder above, in which that one may be new."""
        for folder in (path.parent, path.parent.parent):
            self._disk.sync_folder(folder)

    @contextmanager
    def _collection_lock(self, *, shared: bool = False) -> Generator[None]:
        """Hold the lock of garbage collection: exclusive to delete a blob, shared to name or renew one."""
        file = self._disk.open(self._lock_path, os.O_RDWR)
        try:
            self._disk.lock(file, shared=shared)
            yield
        finally:
            os.close(file)

    @contextmanager
    def _locked_upload(self, part: str, *, create: bool = False) -> Generator[int | None]:
        """Yield the descriptor of an upload's file, opened for appending and locked; None if it does not exist."""
        path = self._upload_path(part)
        flags = os.O_RDWR | os.O_APPEND
        if create:
            flags |= os.O_CREAT

        file = self._open_and_lock(path, flags)
        try:
            yield file
        finally:
            if file is not None:
                os.close(file)

    def _open_and_lock(self, path: Path, flags: int) -> int | None:
        """Open and lock a file, and return its descriptor once `path` still names that file; None if there is none."""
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

    @reporting_denial()
    def _read_note(self, name: str) -> str:
        try:
            return (self.root / name).read_text(errors="replace").strip()
        except FileNotFoundError:
            return ""

    def _blob_path(self, sha256: str) -> Path:
        return blob_file(self.root, sha256)

    def _mark_path(self, mark: Mark, sha256: str) -> Path:
        return self.root / mark / checked_digest(sha256)

    def _upload_path(self, part: str) -> Path:
        return self._uploads_folder / checked_part(part)


@lru_cache(maxsize=1)
def _open_cached(root: Path) -> FolderBlobs:
    """Open a folder once per process: the worker receives its blobs with every sum, and opening them syncs twice."""
    return FolderBlobs(root)


def _last_used_before(paths: Iterable[Path], cutoff: float) -> Generator[tuple[Path, int]]:
    """Yield the paths that were last used before `cutoff`, with their sizes; skip those that disappear."""
    for path in paths:
        try:
            status = path.stat()
        except FileNotFoundError:
            continue
        if status.st_mtime < cutoff:
            yield path, status.st_size
