"""Locks with which a process keeps others out of a folder."""

from __future__ import annotations

from contextlib import suppress


def try_lock(descriptor: int) -> bool:
    """Lock an open file or folder until it is closed, and return False if another process has locked it.

    Some file systems of clusters have no locks. The result is then True, so that their folders can be used.
    """
    import fcntl  # Windows lacks it

    with suppress(OSError):
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
    return True
