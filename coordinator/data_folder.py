"""A data folder's lock, which one coordinator or restore holds at a time, and its keys for stored secrets."""

import logging
import os
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from murmur.protocol.errors import OperatorError
from murmur.protocol.system.files import whole_file
from murmur.protocol.system.folders import require_writable
from murmur.protocol.system.locks import try_lock

from .settings import Settings

log = logging.getLogger(__name__)

LOCK = "lock"
OPERATOR_FILE = "operator.json"
LAST_SETTINGS = "last-settings.toml"
UNRECORDED_RESTORE = "unrecorded-restore"  # exists from the restore of an older backup until the next start


@contextmanager
def lock_data_folder(folder: Path) -> Generator[None]:
    """Hold the lock of a data folder during the block, creating the folder if necessary.

    Raises:
        OperatorError: Another process holds the lock, or the folder is not writable.
    """
    require_writable(folder)
    descriptor = os.open(folder / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    if not try_lock(descriptor, strict=True):
        os.close(descriptor)
        raise OperatorError(
            f"another coordinator is already running in {folder}. Several coordinators need PostgreSQL "
            "(--database), a shared folder or bucket (--blobs), and a data folder each"
        )

    try:
        yield
    finally:
        os.close(descriptor)


def has_served(folder: Path) -> bool:
    """Return whether a coordinator has been started in a data folder, or restored to it."""
    return (folder / OPERATOR_FILE).exists() or (folder / LAST_SETTINGS).exists()


def secret_keys(settings: Settings) -> list[bytes]:
    """Return the key material that encrypts secrets in the database; empty if they have to stay unencrypted.

    All coordinators of a database must have the key in common, so it is `secret_key`, or else the CA's key. With SQLite
    and neither of them, a random key is created in the data folder. The list has all keys that exist, in this order.
    """
    random_key_file = settings.data / "tls" / "secrets.key"
    ca_key_file = settings.data / "tls" / "ca-key.pem"
    if not (settings.secret_key or settings.database or ca_key_file.exists() or random_key_file.exists()):
        random_key_file.parent.mkdir(exist_ok=True)
        with whole_file(random_key_file, mode=0o600) as file:
            file.write(os.urandom(32))

    candidates = (settings.secret_key.encode(), _read_if_exists(ca_key_file), _read_if_exists(random_key_file))
    keys = [key for key in candidates if key]
    if not keys:
        log.warning("secrets are stored unencrypted: set MURMUR_SECRET_KEY, the same for all coordinators")
    return keys


def _read_if_exists(path: Path) -> bytes:
    return path.read_bytes() if path.exists() else b""
