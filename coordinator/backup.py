"""Backups of a coordinator that may be running: its database, blobs and settings, and the CA that agents trust.

A backup and a restored data folder get their names when they are complete and checked; a failure leaves neither.
"""

from __future__ import annotations

import os
import shutil
import sqlite3
import tempfile
import time
from collections.abc import Callable, Collection, Generator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path

from sqlalchemy.exc import SQLAlchemyError

from murmur.protocol.errors import NotFound, OperatorError, StorageFull
from murmur.protocol.system import toml
from murmur.protocol.system.files import whole_file
from murmur.protocol.system.folders import is_empty

from .blobs import Blobs, FolderBlobs, open_blobs
from .blobs.disk import FULL, Disk, in_words
from .blobs.folder import blob_file
from .data_folder import LOCK, alone
from .settings import FILE, TABLE, Settings
from .store import Store
from .store.sql.copying import copy_from_file, copy_to_file
from .store.sql.engine import open_engine, wait_for_server
from .store.sql.migrate import current

TRIES = 5
DATABASE = "murmur.db"
SMALL = ("tls", "sinks")  # folders with a few small files: the CA, and the position of each tracker
LISTED = 5  # versions in an error message
LAST_SETTINGS = "last-settings.toml"
STORAGE = ("database", "blobs")  # a restored coordinator must not use those of the original


def record_settings(settings: Settings) -> None:
    """Keep the settings of this start for backups, whose process does not know the server's flags and variables."""
    with whole_file(settings.data / LAST_SETTINGS, mode=0o600) as file:
        file.write(_settings_file(settings))


def backup(settings: Settings, to: Path, *, incomplete: bool = False) -> int:
    """Copy the data of a coordinator, running or not, to a new folder; returns the number of blobs.

    incomplete: accept missing or damaged models.

    The folder contains the CA's key and every model, so only its owner can read it. Raises OperatorError if the folder
    exists, the disk is full or the data is missing or damaged. Rows of PostgreSQL are written to a SQLite file.
    """
    if not settings.database and not (settings.data / DATABASE).exists():
        raise OperatorError(f"no coordinator's data in {settings.data}")
    if to.exists():
        raise OperatorError(f"{to} already exists: choose a new folder")
    with _complete_or_deleted(to.with_name(f"{to.name}.partial")) as new:
        _copy_small(settings.data, new)  # before the database: a tracker's position must not be ahead of the events
        last = settings.data / LAST_SETTINGS
        with whole_file(new / FILE, mode=0o600) as file:
            file.write(last.read_bytes() if last.exists() else _settings_file(settings))
        blobs = open_blobs(settings.blobs_location, settings.data / "cache")
        copies = FolderBlobs(new / "blobs")
        named = set[str]()
        missing = set[str]()
        versions = dict[str, str]()
        for _ in range(TRIES):
            named, versions = _snapshot(settings.database_url, new / DATABASE)
            _copy_blobs(blobs.path, copies, named)
            before = missing
            missing = named - copies.stored()
            if missing == before:  # otherwise some were deleted after the snapshot, such as updates of a finished round
                break
        _check_complete(copies.has, versions, incomplete)
        stored = copies.stored()
        for sha256 in stored - named:
            copies.delete(sha256)
        _sync(new)
        new.rename(to)
        Disk().sync_folder(to.parent)
    return len(stored & named)


def restore(source: Path, settings: Settings, *, incomplete: bool = False) -> None:
    """Create a data folder from a backup; a coordinator started with it continues from the time of the backup.

    incomplete: accept missing or damaged models.

    Blobs are written to the location in the settings. Raises OperatorError, without changing the data folder, if that
    is not empty, the disk is full, or the backup is damaged or incomplete.
    """
    if not (source / DATABASE).exists():
        raise OperatorError(f"{source} is not a backup: it has no {DATABASE}")
    with alone(settings.data):
        if not is_empty(settings.data, besides=[LOCK]):
            raise OperatorError(f"{settings.data} is not empty: restore to a new folder")
        with _complete_or_deleted(settings.data / "partial") as new:
            _copy_small(source, new)
            if (source / FILE).exists():
                shutil.copy(source / FILE, new)
            for name in (DATABASE, f"{DATABASE}-wal"):  # both exist after a coordinator was killed
                if (source / name).exists():
                    shutil.copyfile(source / name, new / name)
            named, versions = _named_blobs(new / DATABASE)
            files = {sha256: blob_file(source / "blobs", sha256) for sha256 in named}
            blobs = open_blobs(settings.blobs or new / "blobs", new / "cache")
            _check_complete(lambda sha256: files[sha256].is_file() or blobs.has(sha256), versions, incomplete)
            _copy_blobs(files.__getitem__, blobs, named)
            _check_complete(blobs.has, versions, incomplete)
            if settings.database:
                _fill(settings.database_url, new / DATABASE)
            _sync(new)
            for path in sorted(new.iterdir(), key=lambda path: path.name == DATABASE):  # the database last
                path.rename(settings.data / path.name)
            Disk().sync_folder(settings.data)


def _settings_file(settings: Settings) -> bytes:
    """A murmur.toml without the storage and the secret settings, which a comment names."""
    values = settings.model_dump(mode="json", exclude_defaults=True, exclude={"data"})
    left_out = [name for name in values if name in STORAGE or not Settings.model_fields[name].repr]
    head = f"# Not in a backup, so set them again: {', '.join(left_out)}\n" if left_out else ""
    return (head + toml.document({TABLE: {name: values[name] for name in values if name not in left_out}})).encode()


def _fill(url: str, file: Path) -> None:
    """Move a backup's rows to the database of the settings, which must be empty."""
    engine = open_engine(url)
    try:
        wait_for_server(engine)
        if current(engine):
            raise OperatorError("the database in MURMUR_DATABASE is not empty: create a new one")
        copy_from_file(file, engine)
    finally:
        engine.dispose()
    for path in file.parent.glob(f"{DATABASE}*"):
        path.unlink()


@contextmanager
def _complete_or_deleted(folder: Path) -> Generator[Path]:
    """A new folder, deleted at the end unless it was renamed; raises OperatorError if its disk is full."""
    try:
        folder.mkdir(mode=0o700, parents=True)
    except FileExistsError:
        raise OperatorError(
            f"{folder} exists: a backup is running or was interrupted. If none is running, delete it"
        ) from None
    try:
        yield folder
    except Exception as error:
        if _is_full(error):
            free = in_words(shutil.disk_usage(folder).free)
            raise OperatorError(f"the disk of {folder.parent} is full ({free} free): nothing was copied") from error
        raise
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _is_full(error: Exception) -> bool:
    return isinstance(error, StorageFull) or getattr(error, "errno", None) in FULL or "disk is full" in str(error)


def _copy_small(source: Path, to: Path) -> None:
    for name in SMALL:
        if (source / name).is_dir():
            (to / name).mkdir()
            for file in (source / name).iterdir():
                shutil.copy2(file, to / name)


def _snapshot(url: str, to: Path) -> tuple[set[str], dict[str, str]]:
    """Copy a consistent snapshot of the database; returns the result of `_named_blobs`."""
    to.unlink(missing_ok=True)
    engine = open_engine(url)
    try:
        copy_to_file(engine, to)
    except (sqlite3.DatabaseError, SQLAlchemyError) as error:
        if _is_full(error):
            raise
        name = engine.url.database if engine.dialect.name == "sqlite" else engine.url.render_as_string()
        raise OperatorError(f"{name} cannot be copied: {str(error).splitlines()[0]}") from None
    finally:
        engine.dispose()
    return _named_blobs(to)


def _named_blobs(database: Path) -> tuple[set[str], dict[str, str]]:
    """The referenced blobs, and `Rounds.kept_blobs`; raises OperatorError for a damaged database."""
    try:
        with closing(sqlite3.connect(database)) as connection:
            found = connection.execute("PRAGMA integrity_check(1)").fetchone()[0]
            connection.execute("SELECT version_num FROM alembic_version")
    except sqlite3.DatabaseError as error:
        found = str(error)
    if found != "ok":
        raise OperatorError(f"{DATABASE} is damaged or incomplete: {found}")
    with tempfile.TemporaryDirectory(dir=database.parent) as folder:  # opening it may migrate it
        copy = shutil.copy(database, folder)
        with closing(Store(f"sqlite:///{copy}", clock=time.time)) as store:
            return store.rounds.named_blobs(), store.rounds.kept_blobs()


def _copy_blobs(find: Callable[[str], Path], to: Blobs, wanted: Collection[str]) -> None:
    """Copy the blobs that exist and have the right hash."""
    for sha256 in sorted(wanted):
        if to.has(sha256):
            continue
        with to.new() as path:
            try:
                shutil.copyfile(find(sha256), path)
            except (FileNotFoundError, NotFound):
                continue
            if (got := to.adopt(path)) != sha256 and got not in wanted:
                to.delete(got)


def _check_complete(has: Callable[[str], bool], versions: Mapping[str, str], incomplete: bool) -> None:
    """Raise OperatorError if versions' files are missing, unless that is accepted."""
    missing = list(dict.fromkeys(version for sha256, version in versions.items() if not has(sha256)))
    if missing and not incomplete:
        listed = ", ".join(missing[:LISTED]) + (", …" if len(missing) > LISTED else "")
        raise OperatorError(f"models are missing or damaged: {listed}. --incomplete continues without them")


def _sync(folder: Path) -> None:
    """Flush everything in the folder to disk; SQLite does not do it for a copy."""
    for path in (*folder.rglob("*"), folder):
        file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            os.fsync(file)
        finally:
            os.close(file)
