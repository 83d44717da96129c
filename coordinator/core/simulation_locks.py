"""Locks for the folders of simulated runs, released when the simulating process ends."""

import fcntl
import os
import time
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from murmur.protocol.errors import Conflict
from murmur.protocol.system.locks import try_lock

FOLDER = "simulations"  # in the data folder
LOCK = "lock"
TRIES = 3  # a coordinator that tests the lock holds it briefly
PAUSE_S = 0.05  # after a failed try


@contextmanager
def lock_simulation(folder: Path) -> Generator[None]:
    """Lock a run's folder, creating it if necessary; raise Conflict if another process holds the lock."""
    folder.mkdir(parents=True, exist_ok=True)
    lock = os.open(folder / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        if not any(_lock_or_pause(lock) for _ in range(TRIES)):
            raise Conflict(f"{folder.name} is being simulated by another process")
        yield
    finally:
        os.close(lock)


def folders_without_process(simulations: Path) -> Iterator[Path]:
    """Yield the folders of simulations on this machine that no process has locked."""
    for lock in simulations.glob(f"*/{LOCK}"):
        with suppress(OSError):  # it is locked, has ended meanwhile, or belongs to another user
            descriptor = os.open(lock, os.O_RDONLY | os.O_CLOEXEC)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
            finally:
                os.close(descriptor)
            yield lock.parent


def _lock_or_pause(lock: int) -> bool:
    """Try once to take the lock, and return whether that worked. Pause after a failure."""
    if not try_lock(lock, strict=True):
        time.sleep(PAUSE_S)
        return False
    return True
