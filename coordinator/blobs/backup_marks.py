"""A running backup marks the model store, so that no coordinator deletes the versions that it is copying."""

import logging
import secrets
import threading
import time
from collections.abc import Generator
from contextlib import contextmanager, suppress

from murmur.protocol.errors import MurmurError

from .contract import Blobs, Mark

log = logging.getLogger(__name__)

RENEW_S = 30.0  # between two marks of a backup
STALE_S = 300.0  # the age at which a mark is that of a killed backup


@contextmanager
def marking_backup(blobs: Blobs) -> Generator[None]:
    """Mark a store within the block. If it is full or read-only, the backup must cope with deleted files itself."""
    marks: list[str] = []
    ended = threading.Event()

    def renew() -> None:
        marks.append(secrets.token_hex(32))
        try:
            blobs.mark(Mark.BACKUP, marks[-1])
            blobs.unmark(Mark.BACKUP, marks[:-1])
            del marks[:-1]
        except MurmurError as error:
            log.info("backup not marked in the model store", extra={"why": error.detail})

    def keep_renewing() -> None:
        while not ended.wait(RENEW_S):
            renew()

    renew()
    renewer = threading.Thread(target=keep_renewing, name="backup mark", daemon=True)
    renewer.start()
    try:
        yield
    finally:
        ended.set()
        renewer.join()
        with suppress(MurmurError):  # it becomes stale
            blobs.unmark(Mark.BACKUP, marks)


def is_backup_running(blobs: Blobs) -> bool:
    """Return whether a backup has marked the store, and remove the marks of killed ones."""
    marked_at = blobs.marked(Mark.BACKUP)
    stale = [mark for mark, seconds in marked_at.items() if time.time() - seconds > STALE_S]
    with suppress(MurmurError):  # another user's backup may have made them
        blobs.unmark(Mark.BACKUP, stale)
    return len(stale) < len(marked_at)
