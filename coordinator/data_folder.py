"""The lock of a data folder: only one coordinator or restore may use it at a time."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from murmur.protocol.errors import OperatorError
from murmur.protocol.system.folders import require_writable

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
