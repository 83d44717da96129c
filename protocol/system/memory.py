"""The size of this machine's main memory, and what a process takes of it."""

import math
import os
from pathlib import Path

CGROUPS = Path("/sys/fs/cgroup")
OWN_CGROUP = Path("/proc/self/cgroup")


def installed_bytes() -> int | None:
    """Return the size of the main memory, or None if the system does not report it."""
    try:
        return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    except AttributeError, ValueError, OSError:
        return None


def available_bytes() -> float:
    """Return the memory that new processes can take, within a container's or a service's limit; infinity if unknown."""
    available = read_proc_bytes(Path("/proc/meminfo"), "MemAvailable:") or math.inf
    try:
        own_group = Path(OWN_CGROUP.read_text().rpartition("::/")[2].strip())
    except OSError:
        return available
    return min(available, *(_available_in(CGROUPS / group) for group in (own_group, *own_group.parents)))


def _available_in(cgroup: Path) -> float:
    """Return what is left of a control group's limit. Cached files don't count, because the kernel drops them."""
    try:
        limit = int((cgroup / "memory.max").read_text())
        used = dict(line.split() for line in (cgroup / "memory.stat").read_text().splitlines())
    except OSError, ValueError:  # also "max"
        return math.inf
    return limit - int(used.get("anon", 0)) - int(used.get("shmem", 0))


def peak_bytes_of(pid: int) -> int:
    """Return the peak memory of a running process in bytes, including shared memory; 0 if it is unknown."""
    return read_proc_bytes(Path(f"/proc/{pid}/status"), "VmHWM:")


def own_peak_bytes_of(pid: int) -> int:
    """Return the same without the memory that the process now shares with others, as a fork does."""
    pages = Path(f"/proc/{pid}/smaps_rollup")
    return peak_bytes_of(pid) - read_proc_bytes(pages, "Shared_Clean:") - read_proc_bytes(pages, "Shared_Dirty:")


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
