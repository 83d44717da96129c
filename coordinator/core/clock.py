"""A clock that is not affected by changes of the system time, for deadlines and leases."""

import time
from collections.abc import Callable


def steady(start: float) -> Callable[[], float]:
    """Return a clock that shows `start` (seconds since 1970) now, and never jumps."""
    offset = start - time.monotonic()
    return lambda: time.monotonic() + offset
