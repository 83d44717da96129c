"""The size of this machine's main memory, and what a process takes of it."""

import os
from pathlib import Path


def installed_bytes() -> int | None:
    """Return the size of the main memory, or None if the system does not report it."""
    try:
        return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    except AttributeError, ValueError, OSError:
        return None


def peak_bytes_of(pid: int) -> int:
    """Return the peak memory of a running process in bytes, including shared memory; 0 if it is unknown."""
    return read_proc_bytes(Path(f"/proc/{pid}/status"), "VmHWM:")


def read_proc_bytes(path: Path, label: str) -> int:
    """Return the value of a line such as "VmHWM: 1234 kB" in bytes, or 0 if the file or the line is missing."""
    try:
        lines = path.read_text().splitlines()
    except OSError:
        return 0
    for line in lines:
        if line.startswith(label):
            return int(line.split()[1]) * 1024
    return 0
