"""Locks with which a process keeps others out of a folder."""

import os
from contextlib import suppress


def try_lock(descriptor: int, *, strict: bool = False) -> bool:
    """Lock an open file or folder until `unlock`, and return False if another process has locked it.

    Some file systems of clusters have no locks. The result is then True, so that their folders can be used. With
    `strict`, it is only True if this process really holds the lock.
    """
    import fcntl  # Windows lacks it

    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError:
        return not strict
    return True


def unlock(descriptor: int) -> None:
    """Release the lock of `try_lock`, and close the descriptor. A forked process that still has it keeps no lock."""
    import fcntl

    with suppress(OSError):
        fcntl.flock(descriptor, fcntl.LOCK_UN)
    os.close(descriptor)
