"""What a new release does to an older data folder before it migrates the database: it keeps a copy."""

from __future__ import annotations

import datetime as dt
import logging
import time
from contextlib import closing
from pathlib import Path

from murmur.protocol.errors import OperatorError

from .backup import DATABASE, SMALL
from .settings import Settings
from .store.sql.copying import copy_to_file
from .store.sql.database import Database
from .store.sql.engine import wait_for_server
from .store.sql.migrate import current, revisions

log = logging.getLogger(__name__)

FOLDER = "before-upgrade"


def back_up_before_migration(settings: Settings) -> Path | None:
    """Write a backup to the data folder if this release will migrate the database; returns the backup's folder.

    Models and the CA are links, because a migration does not change them. Raises OperatorError if the disk is full.
    """
    if not settings.database and not (settings.data / DATABASE).exists():
        return None
    newest, known = revisions()
    with closing(Database(settings.database_url, clock=time.time)) as database:
        wait_for_server(database.engine)
        found = current(database.engine)
        if found == newest or found not in known:
            return None
        path = settings.data / FOLDER / f"{found}-{dt.datetime.now(dt.UTC):%Y-%m-%dT%H%M%SZ}"
        partial = path.with_suffix(".partial")
        path.parent.mkdir(mode=0o700, exist_ok=True)
        try:
            copy_to_file(database.engine, partial)
        except Exception as error:
            partial.unlink(missing_ok=True)
            raise OperatorError(
                f"the database must be migrated, but cannot be backed up to {path.parent} first: {error}. Free some "
                "space there, and start again"
            ) from error
        path.mkdir(exist_ok=True)
        for name in ("blobs", *SMALL):
            if (settings.data / name).exists() and not (path / name).exists():
                (path / name).symlink_to(f"../../{name}")
        partial.rename(path / DATABASE)
    log.info("database backed up before its migration", extra={"schema": found, "to": newest, "copy": str(path)})
    return path
