"""The backup that a new release makes of an older data folder before it migrates the database."""

import datetime as dt
import logging
import time
from contextlib import closing
from pathlib import Path

from murmur.protocol.errors import OperatorError

from .backup import DATABASE, SMALL_FOLDERS
from .settings import Settings
from .store.sql.copying import copy_to_file
from .store.sql.database import Database
from .store.sql.engine import wait_for_server
from .store.sql.migrate import current, revisions

log = logging.getLogger(__name__)

FOLDER = "before-upgrade"


def back_up_before_migration(settings: Settings) -> Path | None:
    """Write a backup into the data folder if this release will migrate the database.

    Only the database is copied. Models, the CA and the trackers' positions are symbolic links, because a migration
    does not change them.

    Returns:
        The backup's folder; None if the database is new, is up to date, or has a schema that this release doesn't know.

    Raises:
        OperatorError: The copy can't be written, for example because the disk is full.
    """
    if not settings.database and not (settings.data / DATABASE).exists():
        return None

    newest_revision, known_revisions = revisions()
    with closing(Database(settings.database_url, clock=time.time)) as database:
        wait_for_server(database.engine)
        revision = current(database.engine)
        if revision == newest_revision or revision not in known_revisions:
            return None

        folder = settings.data / FOLDER / f"{revision}-{dt.datetime.now(dt.UTC):%Y-%m-%dT%H%M%SZ}"
        partial_copy = folder.with_suffix(".partial")
        folder.parent.mkdir(mode=0o700, exist_ok=True)
        try:
            copy_to_file(database.engine, partial_copy)
        except Exception as error:
            partial_copy.unlink(missing_ok=True)
            raise OperatorError(
                f"the database must be migrated, but cannot be backed up to {folder.parent} first: {error}. Free some "
                "space there, and start again"
            ) from error

        folder.mkdir(exist_ok=True)
        for name in ("blobs", *SMALL_FOLDERS):
            if (settings.data / name).exists() and not (folder / name).exists():
                (folder / name).symlink_to(f"../../{name}")
        partial_copy.rename(folder / DATABASE)

    log.info(
        "database backed up before its migration",
        extra={"schema": revision, "to": newest_revision, "copy": str(folder)},
    )
    return folder
