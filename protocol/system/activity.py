"""Tells whether processes are working, from the processor time that they use and the bytes that they move."""

import time
from contextlib import suppress
from typing import NamedTuple

import psutil

# Waiting processes wake up now and then, and use about a thousandth of a core.
LEAST_CORES = 0.005
LEAST_CPU_S = 0.02  # the system counts in hundredths of a second
LEAST_BYTES = 64 << 10
WINDOW_S = 20.0  # what has not added up to work within this time is forgotten


class _Usage(NamedTuple):
    at: float
    cpu_s: float
    moved_bytes: int


class ProcessActivity:
    """Watches a process with its descendants. If that is the caller's own, its calling thread doesn't count."""

    def __init__(self, pid: int, *, least_cores: float = LEAST_CORES, with_children: bool = True) -> None:
        self._pid = pid
        self._least_cores = least_cores
        self._with_children = with_children
        self._before: _Usage | None = None

    def has_worked(self) -> bool:
        """Return whether they have worked since this last returned True. The first call only starts to measure."""
        now = self._measure()
        before = self._before or now
        seconds = now.at - before.at
        has_computed = now.cpu_s - before.cpu_s >= max(LEAST_CPU_S, self._least_cores * seconds)
        has_worked = has_computed or now.moved_bytes - before.moved_bytes >= LEAST_BYTES
        has_lost_process = now.cpu_s < before.cpu_s - LEAST_CPU_S
        if has_worked or has_lost_process or seconds > WINDOW_S or self._before is None:
            self._before = now
        return has_worked

    def _measure(self) -> _Usage:
        is_own = self._pid == psutil.Process().pid
        cpu_s = -time.thread_time() if is_own else 0.0
        moved_bytes = 0
        with suppress(psutil.Error):
            root = psutil.Process(self._pid)
            children = root.children(recursive=True) if self._with_children else []
            for process in (root, *children):
                with suppress(psutil.Error):
                    cpu_s += sum(process.cpu_times()[:4])  # with those of its children that have ended
                    moved_bytes += _moved_bytes(process, counts_reads=not is_own or process is not root)
        return _Usage(time.monotonic(), cpu_s, moved_bytes)


def _moved_bytes(process: psutil.Process, *, counts_reads: bool) -> int:
    """Return 0 where the system doesn't tell. Measuring reads files itself, so a process can't count its own reads."""
    counters = process.io_counters() if hasattr(process, "io_counters") else None
    return getattr(counters, "write_chars", 0) + getattr(counters, "read_chars" if counts_reads else "read_bytes", 0)
