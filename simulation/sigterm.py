"""Handles SIGTERM during a simulation."""

import signal
import threading
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any


@contextmanager
def ended_by_sigterm() -> Generator[None]:
    """Raise an exception on SIGTERM, like Ctrl-C, so that temporary files and workers are cleaned up.

    This has no effect outside the main thread, where Python does not allow it, or if there is another handler.
    """
    in_main_thread = threading.current_thread() is threading.main_thread()
    if not in_main_thread or signal.getsignal(signal.SIGTERM) != signal.SIG_DFL:
        yield
        return

    def raise_exit(signal_number: int, _: Any) -> None:
        raise SystemExit(128 + signal_number)  # the exit code that shells report for a signal

    signal.signal(signal.SIGTERM, raise_exit)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
