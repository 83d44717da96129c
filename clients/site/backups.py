"""Backups of a client's folder, whose agent may be running."""

import shutil
import sqlite3
from collections.abc import Collection, Generator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from murmur.protocol.errors import OperatorError
from murmur.protocol.system.files import sync_folder, sync_tree
from murmur.protocol.system.folders import is_empty

from ..offers.run_folders import FOLDER as RUNS
from ..settings import FILE as SETTINGS
from ..settings import load_settings
from .prepared_data import FOLDER as PREPARED
from .record import FILE as RECORD
from .record_file import RESERVE_FILE
from .stop_switch import REQUEST_FILE, STOPPING_FILE

OUTER_WORKDIR = "outer-workdir"  # in a backup: a working folder that is not inside the client's folder
_TEMPORARY = ("agent.lock", ".cache", RESERVE_FILE, REQUEST_FILE, STOPPING_FILE)  # in the client's folder
_TEMPORARY_WORK = ("models", "kept", "updates", "trainers", PREPARED, RUNS)  # in the working folder
_JOURNAL_LOG = "journal.log"


def backup(directory: Path, to: Path) -> None:
    """Copy a client's folder to a new one that only its owner can read, without downloads, caches and current work.

    Raises:
        OperatorError: The folder is not a client's, `to` exists or is inside it, or a file can't be copied.
    """
    settings = load_settings(directory)
    directory = directory.resolve()
    workdir = settings.workdir.resolve()
    if to.exists():
        raise OperatorError(f"{to} already exists: choose a new folder")
    if to.resolve().is_relative_to(directory) or to.resolve().is_relative_to(workdir):
        raise OperatorError(f"{to} is inside the folder that it would copy: choose another one")

    left_out = {*(directory / name for name in _TEMPORARY), *(workdir / name for name in _TEMPORARY_WORK)}
    with _staging_folder(to.with_name(f"{to.name}.partial")) as staging:
        _copy_folder(directory, staging, left_out)
        if workdir.is_dir() and not workdir.is_relative_to(directory):
            _copy_folder(workdir, staging / OUTER_WORKDIR, left_out)
        sync_tree(staging)
        staging.rename(to)
        sync_folder(to.parent)


def restore(source: Path, directory: Path) -> None:
    """Create a client's folder from a backup.

    Raises:
        OperatorError: The folder or its working folder is not empty, or the backup is incomplete or damaged.
    """
    for name in (SETTINGS, "identity.pem"):
        if not (source / name).is_file():
            raise OperatorError(f"{source} is not a client's backup: it has no {name}")
    if directory.exists() and not is_empty(directory):
        raise OperatorError(f"{directory} is not empty: restore to a new folder, or move this one away")

    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    with _staging_folder(directory / "partial") as staging:
        _copy_folder(source, staging, left_out={source / OUTER_WORKDIR})
        (staging / "identity.pem").chmod(0o600)
        sync_tree(staging)

        if (source / OUTER_WORKDIR).is_dir():
            workdir = load_settings(source).workdir
            if workdir.is_relative_to(source.absolute()):  # a relative path, such as ../work
                workdir = (directory / workdir.relative_to(source.absolute())).resolve()
            if workdir.exists() and not is_empty(workdir):
                raise OperatorError(f"the working folder {workdir} is not empty: move it away")
            _copy_folder(source / OUTER_WORKDIR, workdir, left_out=())
            sync_tree(workdir)

        # The settings come last, because they make it a client's folder.
        for path in sorted(staging.iterdir(), key=lambda path: path.name == SETTINGS):
            path.rename(directory / path.name)
        sync_folder(directory)


@contextmanager
def _staging_folder(folder: Path) -> Generator[Path]:
    """Create a private folder, and delete it after the block unless that has renamed it. Errors name their file."""
    if folder.exists():
        raise OperatorError(f"{folder} exists: a copy is running or was interrupted. If none is running, delete it")
    try:
        folder.mkdir(mode=0o700, parents=True)
        yield folder
    except OSError as error:
        raise OperatorError(f"nothing was copied: {error}") from None
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _copy_folder(source: Path, to: Path, left_out: Collection[Path]) -> None:
    """Copy a folder that an agent may be changing.

    The record comes first: the agent later finds out from it what the backup lacks, so nothing may be older. The
    journal's log comes before the file into which the agent moves its lines.
    """
    to.mkdir(mode=0o700, parents=True, exist_ok=True)
    for path in sorted(source.iterdir(), key=lambda path: path.name not in (RECORD, _JOURNAL_LOG)):
        if path in left_out or path.name.endswith((".sqlite-wal", ".sqlite-shm")):
            continue
        with suppress(FileNotFoundError):  # the agent has just deleted it
            if path.is_dir() and not path.is_symlink():
                _copy_folder(path, to / path.name, left_out)
            elif path.suffix == ".sqlite":
                _copy_database(path, to / path.name)
            elif path.is_file():
                shutil.copy2(path, to)
            elif path.is_symlink():  # a link to a folder, such as one with data
                (to / path.name).symlink_to(path.readlink())


def _copy_database(source: Path, to: Path) -> None:
    """Copy a consistent snapshot of a SQLite file, and check it."""
    try:
        with closing(sqlite3.connect(source, timeout=30)) as original, closing(sqlite3.connect(to)) as copy:
            original.backup(copy)
            copy.execute("PRAGMA journal_mode = DELETE")  # so that it can be read on read-only storage
            (verdict,) = copy.execute("PRAGMA integrity_check(1)").fetchone()
    except sqlite3.Error as error:
        verdict = str(error)
    if verdict != "ok":
        raise OperatorError(f"{source} can't be copied: {verdict}")
    to.chmod(0o600)
