"""The rule that a database is only used with its own model store: both carry the same random id.

`check_pair` decides before anything is created or migrated, so a refused command changes nothing. `pair` then gives a
pair without an id its id, in three writes that can be repeated after a crash: the database's id, the store's id, and
the database's note that a store has it.
"""

import time
from collections.abc import Generator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from sqlalchemy import Connection
from sqlalchemy.engine import make_url
from sqlalchemy.exc import ArgumentError, DBAPIError

from murmur.protocol.errors import OperatorError
from murmur.protocol.joining import without_credentials

from .admin_commands import admin_command
from .blobs import Blobs, Mark, open_blobs
from .core.garbage import UNRECORDED_DAYS
from .data_folder import has_served
from .settings import Settings, without_password
from .store import Store
from .store.sql.database import Database
from .store.sql.engine import wait_for_server
from .store.storage import DatabaseSide, RecordedFiles, read_recorded_files, read_side


@dataclass(frozen=True, kw_only=True, slots=True)
class StoreSide:
    """What shows which database a model store belongs to: its id, or else the SHA-256 of its files."""

    id: str = ""
    files: frozenset[str] = frozenset()


@dataclass(frozen=True, kw_only=True, slots=True)
class Differences:
    """The number of files that only the database has a record of, and that only the model store has."""

    missing_files: int
    unrecorded_files: int


def check_pair(settings: Settings) -> None:
    """Check that the database and the model store belong together, or may be given an id. Nothing is changed.

    Raises:
        OperatorError: They don't, or the database can't be read.
        Unavailable: The bucket does not respond.
    """
    if cause := why_no_pair(settings):
        raise _refusal(settings, cause)


def why_no_pair(settings: Settings) -> str | None:
    """Return why the two can't be used together; None if they have the same id, or may be given one."""
    while True:
        database = inspect_database(settings.database_url)
        with inspect_blobs(settings) as blobs:
            store_id = blobs.id()
            files = frozenset[str]() if store_id else frozenset(blobs.stored())

        cause = _compare(settings, database, StoreSide(id=store_id, files=files))
        # Another coordinator may have paired them between the two readings.
        if cause is None or inspect_database(settings.database_url) == database:
            return cause


def check_database(settings: Settings) -> None:
    """Like `check_pair`, for commands that use no files and may lack the access to a bucket.

    A database that has an id or models is a coordinator's, so its store is left alone.
    """
    is_paired = inspect_database(settings.database_url).paired
    if not is_paired and not recorded_files(settings.database_url).all:
        check_pair(settings)


def pair(settings: Settings, store: Store, blobs: Blobs) -> None:
    """Give a database and a model store that have passed `check_pair` their id, unless they have it.

    Raises:
        OperatorError: Since the check, another process has paired one of them with something else.
    """
    database = store.storage.ensure_id()
    if not database.paired:
        blobs.set_id(database.id)
    if blobs.id() != database.id:
        raise _refusal(settings, "another coordinator has just begun to use one of them")
    if not database.paired:
        store.storage.mark_paired()


def force_pair(settings: Settings) -> Differences:
    """Give the model store the database's id, whatever it had before. Its earlier database is refused from now on.

    A missing database or folder is created. The caller has locked the data folder.
    """
    with closing(Store(settings.database_url, clock=time.time)) as store:
        blobs = open_blobs(settings.blobs_location, settings.data / "cache")
        database = store.storage.ensure_id()
        # Files without a record in this database get their full time.
        blobs.unmark(Mark.UNRECORDED, blobs.marked(Mark.UNRECORDED))
        blobs.set_collected_at(0)
        blobs.set_id(database.id, replace=True)
        store.storage.mark_paired()

        files = blobs.stored()
        missing = set(store.rounds.kept_blobs()) - files
    unrecorded = files - recorded_files(settings.database_url).all
    return Differences(missing_files=len(missing), unrecorded_files=len(unrecorded))


def knows_most(recorded: RecordedFiles, files: frozenset[str]) -> bool:
    """Return whether a database has a record of more than half of these files, or there are none.

    All would be too strict, because an uploaded model has no record until its run starts. One would be too lax, because
    two federations may start from the same model.
    """
    return not files or 2 * len(files & recorded.all) > len(files)


def has_models(recorded: RecordedFiles, files: frozenset[str]) -> bool:
    """Return whether these files include the newest models of at least half of a database's runs."""
    return 2 * len(files & recorded.newest_models) >= len(recorded.newest_models)


def inspect_database(url: str) -> DatabaseSide:
    """Return the state of a database, without creating or migrating it."""
    with _connect_if_exists(url) as connection:
        return read_side(connection) if connection else DatabaseSide()


def recorded_files(url: str) -> RecordedFiles:
    """Return the files that a database names, without creating or migrating it."""
    with _connect_if_exists(url) as connection:
        has_tables = connection is not None and read_side(connection).exists
        return read_recorded_files(connection) if connection and has_tables else RecordedFiles()


@contextmanager
def inspect_blobs(settings: Settings) -> Generator[Blobs]:
    """Open the model store for reading its id and listing its files, without creating any folder."""
    with TemporaryDirectory() as cache:
        yield open_blobs(settings.blobs_location, Path(cache), create=False)


def _compare(settings: Settings, database: DatabaseSide, store: StoreSide) -> str | None:
    """Return the answer of `why_no_pair` for one reading of both sides."""
    if store.id:
        if store.id == database.id:
            return None
        return "the model store belongs to another database" if database.exists else "the database is new"

    if database.paired:
        return "the model store lacks the database's id" if store.files else "the model store is empty"

    if not database.exists:
        if store.files:
            return "the database is new"
        return "both are new, but a coordinator has used this data folder" if has_served(settings.data) else None

    recorded = recorded_files(settings.database_url)
    if not knows_most(recorded, store.files):
        unknown_count = len(store.files - recorded.all)
        return f"the database has no record of {unknown_count} of the store's {len(store.files)} files"
    if not has_models(recorded, store.files):
        return "the model store lacks the database's models"
    return None


def _refusal(settings: Settings, cause: str) -> OperatorError:
    return OperatorError(
        f"the database and the model store don't belong together: {cause}\n"
        f"  database:    {without_password(settings.database_url)}\n"
        f"  model store: {without_credentials(settings.blobs_location)}\n"
        "Set MURMUR_DATABASE and MURMUR_BLOBS to those that this coordinator used before, and check that their volumes "
        "are mounted.\n"
        "- For a new federation or a simulation, use another data folder and an empty model store.\n"
        "- To move to another database, make a backup with the old settings, and restore it with the new ones.\n"
        "- If one of the two is lost, restore a backup.\n"
        f"- Only if you have no backup, stop the coordinator and run `{admin_command(settings, 'pair')}`. That locks "
        f"out the store's earlier database, and deletes its models after {UNRECORDED_DAYS} days."
    )


@contextmanager
def _connect_if_exists(url: str) -> Generator[Connection | None]:
    """Yield a consistent view of a database; None for a SQLite file that connecting would create."""
    try:
        parsed_url = make_url(url)
    except ArgumentError, ValueError:  # the text is not repeated, because it may contain a password
        raise OperatorError("the database is not a URL: use postgresql://USER@HOST/NAME or sqlite:///FILE") from None
    if parsed_url.get_backend_name() == "sqlite" and not Path(parsed_url.database or "").is_file():
        yield None
        return

    with closing(Database(url, clock=time.time)) as database:
        wait_for_server(database.engine)
        try:
            with database.read() as connection:
                yield connection
        except DBAPIError as error:
            reason = str(error.orig).partition("\n")[0]
            raise OperatorError(f"{without_password(url)} cannot be read: {reason}") from None
