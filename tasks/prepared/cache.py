"""Prepared data on disk: at a site in its lasting folder, and elsewhere in files that end with the process.

    FOLDER/SETTINGS/lock           is held by the one process that prepares
    FOLDER/SETTINGS/NAME.arrays    the arrays that one start has added
    FOLDER/SETTINGS/NAME.index     a line of JSON for each of these entries, written once its arrays are on disk

No start writes to another's files. So a killed process, or a file system without locks, can't damage an entry.
"""

import errno
import json
import os
import secrets
import shutil
import tempfile
import threading
import time
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from murmur import report_progress
from murmur.protocol.encoding import sha256_hex
from murmur.protocol.errors import OperatorError
from murmur.protocol.system.locks import try_lock, unlock

from ..reading.examples import Array
from .stored_arrays import ArrayFile, Place, StoredArrays

SAVE_EVERY_S = 1.0  # an interruption loses at most this much finished work
WAIT_S = 0.2  # between two attempts to get the lock
UNUSED_S = 30 * 24 * 3600  # after this time without use, the data of other settings is deleted
LOCK = "lock"


class Entry(NamedTuple):
    """What was prepared of one source.

    Attributes:
        version: The state of the source at that time, such as the size and the time of its file.
        facts: Any JSON value.
    """

    version: str
    arrays: StoredArrays
    facts: Any


class Cache:
    """Entries by the name of their source, in temporary files."""

    def __init__(self) -> None:
        self.entries: dict[str, Entry] = {}
        self._file: ArrayFile | None = None

    @contextmanager
    def filling(self, versions: Mapping[str, str]) -> Generator[list[str]]:
        """Yield the sources that have no entry of these versions. The block may `add` them."""
        known = {source: entry.version for source, entry in self.entries.items()}
        yield [source for source, version in versions.items() if known.get(source) != version]

    def add(self, source: str, version: str, arrays: Sequence[Array], digest: str, facts: Any = None) -> None:
        """Store an entry. `digest` is that of the arrays. Raises OperatorError if the disk is full."""
        with self._explaining_errors():
            file = self._file = self._file or self._new_file()
            places = [file.append(array) for array in arrays]
        self.entries[source] = Entry(version, StoredArrays(file, places, digest), facts)

    def _new_file(self) -> ArrayFile:
        return ArrayFile.temporary()

    def _remedy_for_full_disk(self) -> str:
        return f"free some space, or set TMPDIR to a larger folder than {tempfile.gettempdir()}"

    @contextmanager
    def _explaining_errors(self) -> Generator[None]:
        try:
            yield
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                message = f"the disk is too full for the prepared data: {self._remedy_for_full_disk()}"
            else:
                message = f"the prepared data can't be stored ({error.strerror}): check the folder and its owner"
            raise OperatorError(message).without_data() from error


class LastingCache(Cache):
    """Entries in a folder that only its owner can read, and that all of a site's processes share. It is filled once."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        self._index: Path | None = None
        self._unsaved: list[str] = []
        self._saved_at = time.monotonic()

    @contextmanager
    def filling(self, versions: Mapping[str, str]) -> Generator[list[str]]:
        """Wait until no other process fills the cache, and yield what is still missing then."""
        with self._locked():
            with self._explaining_errors():
                self._delete_unused_settings()
                self._load(versions)
            with super().filling(versions) as missing:
                try:
                    yield missing
                finally:
                    self._save()

    def add(self, source: str, version: str, arrays: Sequence[Array], digest: str, facts: Any = None) -> None:
        super().add(source, version, arrays, digest, facts)
        self._unsaved.append(source)
        if time.monotonic() > self._saved_at + SAVE_EVERY_S:
            self._save()

    def _remedy_for_full_disk(self) -> str:
        return (
            "free some space in the site's working folder, or set workdir in client.toml to a larger one. The next "
            "start continues with the rest"
        )

    @contextmanager
    def _locked(self) -> Generator[None]:
        with self._explaining_errors():
            for folder in reversed([self._folder, *self._folder.parents[:2]]):  # all below the working folder
                folder.mkdir(mode=0o700, exist_ok=True)
            descriptor = _open_private(self._folder / LOCK, os.O_RDWR | os.O_CREAT)

        try:
            last_change = 0
            while not try_lock(descriptor):
                # The other process touches the lock while it works. If it hangs, this one shows no progress either.
                if (change := os.fstat(descriptor).st_mtime_ns) != last_change:
                    report_progress("waiting for another process that prepares the data")
                    last_change = change
                time.sleep(WAIT_S)
            os.utime(descriptor)
            yield
        finally:
            unlock(descriptor)

    def _delete_unused_settings(self) -> None:
        for lock in self._folder.parent.glob(f"*/{LOCK}"):
            with suppress(FileNotFoundError):  # another process has just deleted it
                if lock.stat().st_mtime < time.time() - UNUSED_S:
                    shutil.rmtree(lock.parent)

    def _load(self, versions: Mapping[str, str]) -> None:
        """Read the current entries, and delete the files whose entries are mostly outdated."""
        for path in sorted(self._folder.glob("*.arrays")):
            entries = _read_entries(path)
            usable = {
                source: entry
                for source, entry in entries.items()
                if entry.version == versions.get(source, entry.version)
            }
            if not usable or len(usable) < len(entries) / 2:
                path.with_suffix(".index").unlink(missing_ok=True)
                path.unlink(missing_ok=True)
            else:
                self.entries |= usable

    def _new_file(self) -> ArrayFile:
        path = self._folder / f"{secrets.token_hex(8)}.arrays"
        self._index = path.with_suffix(".index")
        return ArrayFile(_open_private(path, os.O_RDWR | os.O_CREAT | os.O_EXCL))

    def _save(self) -> None:
        """Add the latest entries to the index, from which later starts know them."""
        sources = self._unsaved
        self._unsaved = []
        if not sources:
            return
        assert self._file and self._index, "`add` has made them"

        with self._explaining_errors():
            os.fsync(self._file.descriptor)
            with open(self._index, "a", encoding="ascii", opener=_open_private) as index:
                for source in sources:
                    version, arrays, facts = self.entries[source]
                    with suppress(TypeError):  # a subclass may keep any object, and then reads the case in each start
                        index.write(json.dumps([source, version, arrays.places, arrays.digest, facts]) + "\n")
            os.utime(self._folder / LOCK)
        self._saved_at = time.monotonic()


def open_cache(folder: Path | None, settings: Mapping[str, Any]) -> Cache:
    """Return the cache for these settings: in a task's folder at a site, or else the one of this process."""
    name = sha256_hex(json.dumps(settings, sort_keys=True, default=repr).encode())[:32]
    return LastingCache(folder / name) if folder else _temporary_cache(name, threading.get_ident(), os.getpid())


@lru_cache(maxsize=2)  # a simulation's baselines and sweeps make the same task again
def _temporary_cache(_name: str, _thread: int, _process: int) -> Cache:
    return Cache()


def _read_entries(path: Path) -> dict[str, Entry]:
    """Return the entries of a file of arrays, up to where its writer was interrupted."""
    entries = dict[str, Entry]()
    with suppress(FileNotFoundError, ValueError), path.with_suffix(".index").open("rb") as index:
        file = ArrayFile(os.open(path, os.O_RDONLY))
        file_bytes = os.fstat(file.descriptor).st_size
        for line in index:
            source, version, layouts, digest, facts = json.loads(line)
            places = [Place(*layout) for layout in layouts]
            if places and places[-1].offset + places[-1].size_bytes > file_bytes:
                break
            entries[source] = Entry(version, StoredArrays(file, places, digest), facts)
    return entries


def _open_private(path: str | Path, flags: int) -> int:
    return os.open(path, flags, 0o600)
