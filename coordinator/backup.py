"""Backups of a coordinator that may be running: its database, blobs and settings, and the CA that agents trust.

A backup and a restored data folder are built under a temporary name, and are renamed only when they are complete and
checked. A failure leaves neither behind.
"""

import shutil
import sqlite3
import tempfile
import time
from collections.abc import Callable, Collection, Generator, Mapping
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from rich import filesize
from sqlalchemy.exc import SQLAlchemyError

from murmur.protocol.errors import NotFound, OperatorError, StorageFull
from murmur.protocol.joining import without_credentials
from murmur.protocol.system import toml
from murmur.protocol.system.files import FULL, file_sha256, sync_tree, whole_file
from murmur.protocol.system.folders import is_empty

from .blobs import Blobs, FolderBlobs, open_blobs
from .blobs.backup_marks import marking_backup
from .blobs.disk import Disk
from .blobs.folder import blob_file
from .data_folder import LAST_SETTINGS, LOCK, UNRECORDED_RESTORE, lock_data_folder
from .pairing import check_pair, has_models, inspect_blobs, inspect_database, knows_most, recorded_files
from .settings import FILE, STORAGE_SETTINGS, TABLE, Settings, read_config_file, without_password
from .store import Store
from .store.sql.copying import copy_from_file, copy_to_file
from .store.sql.engine import open_engine
from .store.sql.migrate import revisions
from .store.storage import RecordedFiles

MAX_SNAPSHOTS = 5  # a backup starts again if the coordinator deletes blobs while they are copied
DATABASE = "murmur.db"
SMALL_FOLDERS = ("tls", "sinks")  # folders with a few small files: the CA, and the position of each tracker
MAX_LISTED_VERSIONS = 5  # in an error message


@dataclass(frozen=True, kw_only=True, slots=True)
class RestoreReport:
    """What an admin must check after a restore, because decisions since the backup are lost.

    Attributes:
        known_until: The time of the backup's last event; None if it has none.
        paused_runs: The ids of the runs that were open.
        sites: The sites that may take part in rounds.
        users: The users, each with their role.
        api_tokens: The number of valid API tokens.
    """

    known_until: datetime | None
    paused_runs: list[str]
    sites: list[str]
    users: list[str]
    api_tokens: int


def record_settings(settings: Settings) -> None:
    """Keep the settings of this start for backups, whose process does not know the server's flags and variables."""
    with whole_file(settings.data / LAST_SETTINGS, mode=0o600) as file:
        file.write(_settings_file(settings))


def backup(settings: Settings, to: Path, *, incomplete: bool = False) -> int:
    """Copy the data of a coordinator, running or not, to a new folder.

    The folder contains the CA's key and every model, so only its owner can read it. The rows of a PostgreSQL database
    are written to a SQLite file.

    Args:
        settings: Name the data folder, the database and the blobs to copy.
        to: The backup's folder, which must not exist yet.
        incomplete: Whether to accept missing or damaged models.

    Returns:
        The number of blobs in the backup.

    Raises:
        OperatorError: The folder exists, the disk is full, the data is missing or damaged, or the database and the
            model store don't belong together.
    """
    check_pair(settings)
    database = inspect_database(settings.database_url)
    if not database.exists:
        raise OperatorError(f"no coordinator's data in {without_password(settings.database) or settings.data}")
    if to.exists():
        raise OperatorError(f"{to} already exists: choose a new folder")

    blobs = open_blobs(settings.blobs_location, settings.data / "cache")
    with _staging_folder(to.with_name(f"{to.name}.partial")) as staging, marking_backup(blobs):
        # These come before the database, because a tracker's position must not be ahead of the events.
        _copy_small_folders(settings.data, staging)
        last_settings = settings.data / LAST_SETTINGS
        with whole_file(staging / FILE, mode=0o600) as file:
            file.write(last_settings.read_bytes() if last_settings.exists() else _settings_file(settings))

        # A running coordinator may delete blobs after the snapshot, such as the updates of a finished round. So repeat
        # until nothing is missing, or the same blobs are missing twice.
        copies = FolderBlobs(staging / "blobs")
        if database.id:
            copies.set_id(database.id)
        referenced = set[str]()
        missing = set[str]()
        version_of_blob = dict[str, str]()
        for _ in range(MAX_SNAPSHOTS):
            referenced, version_of_blob = _snapshot_database(settings.database_url, staging / DATABASE)
            _copy_blobs(blobs.path, copies, referenced)
            missing_before = missing
            missing = referenced - copies.stored()
            if missing == missing_before:
                break
        _check_complete(copies.has, version_of_blob, incomplete)

        copied = copies.stored()
        for sha256 in copied - referenced:  # only earlier snapshots needed these
            copies.delete(sha256)

        sync_tree(staging)
        staging.rename(to)
        Disk().sync_folder(to.parent)
    return len(copied & referenced)


def restore(source: Path, settings: Settings, *, incomplete: bool = False) -> RestoreReport:
    """Create a data folder from a backup, record that in its audit log, and pause its open runs.

    Args:
        source: The backup's folder.
        settings: Name the new data folder, and the database and the location of blobs to write to.
        incomplete: Whether to accept missing or damaged models.

    Returns:
        What an admin must check.

    Raises:
        OperatorError: The data folder or the database is not empty, the model store is another database's, the disk is
            full, or the backup is damaged or incomplete. The data folder is then unchanged.
    """
    if not (source / DATABASE).exists():
        raise OperatorError(f"{source} is not a backup: it has no {DATABASE}")

    with lock_data_folder(settings.data):
        if not is_empty(settings.data, besides=[LOCK]):
            raise OperatorError(f"{settings.data} is not empty: restore to a new folder")
        if settings.database and inspect_database(settings.database_url).exists:
            raise OperatorError("the database in MURMUR_DATABASE is not empty: create a new one")

        with _staging_folder(settings.data / "partial") as staging:
            _copy_small_folders(source, staging)
            if (source / FILE).exists():
                _restore_settings(source / FILE, staging / FILE)
            for name in (DATABASE, f"{DATABASE}-wal"):  # both exist after a coordinator was killed
                if (source / name).exists():
                    shutil.copyfile(source / name, staging / name)

            # The first check finds missing files before any is copied; the second finds damaged ones.
            referenced, version_of_blob = _referenced_blobs(staging / DATABASE)
            files = {sha256: blob_file(source / "blobs", sha256) for sha256 in referenced}
            staged_url = f"sqlite:///{staging / DATABASE}"
            backup_id = inspect_database(staged_url).id
            _check_target_store(settings, backup_id, recorded_files(staged_url))
            blobs = open_blobs(settings.blobs or staging / "blobs", staging / "cache")
            _check_complete(lambda sha256: files[sha256].is_file() or blobs.has(sha256), version_of_blob, incomplete)
            _copy_blobs(files.__getitem__, blobs, referenced)
            _check_complete(blobs.has, version_of_blob, incomplete)
            if backup_id:
                blobs.set_id(backup_id)
                blobs.set_collected_at(0)  # this older database is meant to be used

            report = _record_restore(staging / DATABASE)
            if settings.database:
                _move_rows(settings.database_url, staging / DATABASE)
                # The folder now counts as used, so a start without MURMUR_DATABASE creates no database in it.
                with whole_file(staging / LAST_SETTINGS, mode=0o600) as file:
                    file.write((source / FILE).read_bytes() if (source / FILE).exists() else _settings_file(settings))

            sync_tree(staging)
            database_last = sorted(staging.iterdir(), key=lambda path: path.name == DATABASE)
            for path in database_last:
                path.rename(settings.data / path.name)
            Disk().sync_folder(settings.data)
    return report


def _restore_settings(source: Path, to: Path) -> None:
    """Copy a backup's murmur.toml. It replaces the current settings file, so it gets its storage and secrets."""
    own_values = {name: value for name, value in read_config_file().items() if _stays_out_of_backups(name)}
    content = source.read_bytes()
    if own_values:
        backup_values = toml.parse(toml.decode(content)).get(TABLE, {})
        content = toml.document({TABLE: backup_values | own_values}).encode()
    with whole_file(to, mode=0o600) as file:
        file.write(content)


def _check_target_store(settings: Settings, backup_id: str, recorded: RecordedFiles) -> None:
    """Raise OperatorError unless the model store to restore to is unused, or is that of the backup's coordinator."""
    with inspect_blobs(settings) as blobs:
        store_id = blobs.id()
        files = frozenset(blobs.stored())

    if store_id and backup_id:
        may_restore = store_id == backup_id
    elif store_id:  # the backup is from before the ids
        may_restore = bool(recorded.newest_models) and has_models(recorded, files)
    else:
        may_restore = knows_most(recorded, files)

    if not may_restore:
        raise OperatorError(
            f"the model store {without_credentials(settings.blobs_location)} belongs to another database than the "
            "backup's: set MURMUR_BLOBS to an empty folder or prefix"
        )


def _record_restore(database: Path) -> RestoreReport:
    """Record the restore in a SQLite file, and list who has access again.

    The database of an earlier release stays as it is, because the admin may be going back to that release. A file
    beside it then has the restore recorded at the first start of this one.
    """
    with closing(sqlite3.connect(database)) as connection:
        (revision,) = connection.execute("SELECT version_num FROM alembic_version").fetchone()

    with ExitStack() as stack:
        if revision != revisions()[0]:
            database.with_name(UNRECORDED_RESTORE).touch()
            folder = stack.enter_context(tempfile.TemporaryDirectory(dir=database.parent))
            database = Path(shutil.copy(database, folder))

        store = stack.enter_context(closing(Store(f"sqlite:///{database}", clock=time.time)))
        restored = store.restores.record()
        return RestoreReport(
            known_until=restored.known_until,
            paused_runs=restored.paused_runs,
            sites=[site.name for site in store.sites.all() if site.suspended_by is None],
            users=[f"{user.name} ({user.role})" for user in store.accounts.all()],
            api_tokens=sum(credential.kind == "api" for credential in store.credentials.credentials()),
        )


def _settings_file(settings: Settings) -> bytes:
    """Return a murmur.toml without the storage and the secret settings; a comment in it names those."""
    values = settings.model_dump(mode="json", exclude_defaults=True, exclude={"data"})
    if "host" in settings.model_fields_set:  # its default depends on public_host
        values["host"] = settings.host
    left_out = [name for name in values if _stays_out_of_backups(name)]
    included = {name: values[name] for name in values if name not in left_out}

    comment = f"# Not in a backup, so set them again: {', '.join(left_out)}\n" if left_out else ""
    return (comment + toml.document({TABLE: included})).encode()


def _stays_out_of_backups(setting: str) -> bool:
    """Return whether a setting names the storage, which a restored coordinator must not share, or is secret."""
    is_secret = not Settings.model_fields[setting].repr
    return setting in STORAGE_SETTINGS or is_secret


def _move_rows(url: str, file: Path) -> None:
    """Copy the rows of a SQLite file to the database at `url`, which must be empty, and delete the file."""
    engine = open_engine(url)
    try:
        copy_from_file(file, engine)
    finally:
        engine.dispose()

    for path in file.parent.glob(f"{DATABASE}*"):
        path.unlink()


@contextmanager
def _staging_folder(folder: Path) -> Generator[Path]:
    """Create a folder that only its owner can read, and delete it after the block unless the block has renamed it.

    Raises:
        OperatorError: The folder exists already, or the block has failed because the disk is full.
    """
    try:
        folder.mkdir(mode=0o700, parents=True)
    except FileExistsError:
        raise OperatorError(
            f"{folder} exists: a backup is running or was interrupted. If none is running, delete it"
        ) from None

    try:
        yield folder
    except Exception as error:
        if _is_disk_full(error):
            free = filesize.decimal(shutil.disk_usage(folder).free)
            raise OperatorError(f"the disk of {folder.parent} is full ({free} free): nothing was copied") from error
        raise
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _is_disk_full(error: Exception) -> bool:
    return isinstance(error, StorageFull) or getattr(error, "errno", None) in FULL or "disk is full" in str(error)


def _copy_small_folders(source: Path, to: Path) -> None:
    for name in SMALL_FOLDERS:
        if (source / name).is_dir():
            (to / name).mkdir()
            for file in (source / name).iterdir():
                shutil.copy2(file, to / name)


def _snapshot_database(url: str, to: Path) -> tuple[set[str], dict[str, str]]:
    """Copy a consistent snapshot of the database at `url` to the SQLite file `to`; return its `_referenced_blobs`."""
    to.unlink(missing_ok=True)
    engine = open_engine(url)
    try:
        copy_to_file(engine, to)
    except (sqlite3.DatabaseError, SQLAlchemyError) as error:
        if _is_disk_full(error):
            raise  # `_staging_folder` explains it
        name = engine.url.database if engine.dialect.name == "sqlite" else without_password(url)
        raise OperatorError(f"{name} cannot be copied: {str(error).splitlines()[0]}") from None
    finally:
        engine.dispose()
    return _referenced_blobs(to)


def _referenced_blobs(database: Path) -> tuple[set[str], dict[str, str]]:
    """Check the integrity of a SQLite file, and return the blobs that its rows refer to.

    Returns:
        The SHA-256 of every referenced blob; and for each blob that a backup must have, its version as "RUN@N". It must
        have the models and server states of versions, but no updates, and of a simulation only the first and last
        version once it has ended.

    Raises:
        OperatorError: The database is damaged or incomplete.
    """
    try:
        with closing(sqlite3.connect(database)) as connection:
            verdict = connection.execute("PRAGMA integrity_check(1)").fetchone()[0]
            connection.execute("SELECT version_num FROM alembic_version")
    except sqlite3.DatabaseError as error:
        verdict = str(error)
    if verdict != "ok":
        raise OperatorError(f"{DATABASE} is damaged or incomplete: {verdict}")

    # Opening a store may migrate its database, so a copy is opened.
    with tempfile.TemporaryDirectory(dir=database.parent) as folder:
        copy = shutil.copy(database, folder)
        with closing(Store(f"sqlite:///{copy}", clock=time.time)) as store:
            return store.rounds.referenced_blobs(), store.rounds.kept_blobs()


def _copy_blobs(path_of: Callable[[str], Path], to: Blobs, hashes: Collection[str]) -> None:
    """Copy the blobs with these hashes, skipping those that are missing or damaged at the source."""
    for sha256 in sorted(hashes):
        if to.has(sha256):
            continue

        with to.new() as path:
            try:
                shutil.copyfile(path_of(sha256), path)
            except FileNotFoundError, NotFound:
                continue

            if file_sha256(path) == sha256:
                to.adopt(path)


def _check_complete(has_blob: Callable[[str], bool], version_of_blob: Mapping[str, str], incomplete: bool) -> None:
    """Raise OperatorError if the blob of any version is missing, unless `incomplete` accepts that."""
    versions = (version for sha256, version in version_of_blob.items() if not has_blob(sha256))
    missing = list(dict.fromkeys(versions))  # a version may have two blobs
    if missing and not incomplete:
        listed = ", ".join(missing[:MAX_LISTED_VERSIONS])
        if len(missing) > MAX_LISTED_VERSIONS:
            listed += ", …"
        raise OperatorError(f"models are missing or damaged: {listed}. --incomplete continues without them")
