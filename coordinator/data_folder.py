"""A data folder's lock, which one coordinator or restore holds at a time, and its keys for stored secrets."""

from __future__ import annotations

import fcntl
import logging
import os
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from murmur.protocol.errors import OperatorError
from murmur.protocol.system.files import whole_file
from murmur.protocol.system.folders import require_writable

from .settings import Settings

log = logging.getLogger(__name__)

LOCK = "lock"


@contextmanager
def alone(folder: Path) -> Generator[None]:
    """Create the folder if necessary, and lock it; raises OperatorError if another process holds the lock."""
    require_writable(folder)
    descriptor = os.open(folder / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        raise OperatorError(
            f"another coordinator is already running in {folder}. Several coordinators need PostgreSQL "
            "(--database), a shared folder or bucket (--blobs), and a data folder each"
        ) from None
    try:
        yield
    finally:
        os.close(descriptor)


def secret_keys(settings: Settings) -> list[bytes]:
    """Key material for the secrets in the database: what all coordinators of that database have in common.

    That is `secret_key`, or else the CA's key. With SQLite and neither of them, a random key is created.
    """
    random, ca_key = (settings.data / "tls" / name for name in ("secrets.key", "ca-key.pem"))
    if not (settings.secret_key or settings.database or ca_key.exists() or random.exists()):
        random.parent.mkdir(exist_ok=True)
        with whole_file(random, mode=0o600) as file:
            file.write(os.urandom(32))
    keys = [key for key in (settings.secret_key.encode(), *map(_content, (ca_key, random))) if key]
    if not keys:
        log.warning("secrets are stored unencrypted: set MURMUR_SECRET_KEY, the same for all coordinators")
    return keys


def _content(path: Path) -> bytes:
    return path.read_bytes() if path.exists() else b""
