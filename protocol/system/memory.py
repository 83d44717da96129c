"""The size of this machine's main memory, and what a process takes of it."""

from __future__ import annotations

import os
from pathlib import Path


def installed_bytes() -> int | None:
    """Return the size of the main memory, or None if the system does not report it."""
    try:
        return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    except (AttributeError, ValueError, OSError):
        return None


def peak_bytes_of(pid: int) -> int:
    """Return the peak memory of a running process in bytes, including shared memory; 0 if it is unknown."""
    try:
        text = Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return 0
    for line in text.splitlines():
        if line.startswith("VmHWM:"):
            peak_kib = int(line.split()[1])
            return peak_kib * 1024
    return 0
