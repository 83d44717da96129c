"""Checks of a machine for training: Python and packages, GPUs with torch and the driver, memory, disk."""

import os
import platform
import shutil
from collections.abc import Iterator
from importlib.metadata import PackageNotFoundError, version
from importlib.util import find_spec
from pathlib import Path

from murmur import __version__
from murmur.engine.machine.gpu_check import check_gpus, check_triton
from murmur.engine.machine.gpus import find_cuda
from murmur.engine.task.check_result import CheckResult, green, red, yellow

EXTRAS = {  # by the package that shows whether an extra is installed: the extra's name and its purpose
    "opacus": ("dp", "local differential privacy"),
    "optuna": ("tune", "murmur tune"),
    "numba": ("compiled", "fast simulations of small networks"),
    "psycopg": ("postgres", "coordinators with PostgreSQL"),
    "obstore": ("s3", "models in S3"),
    "ray": ("ray", "simulations on several machines"),
}
# With fewer bytes than these, a check warns.
MIN_SHARED_MEMORY_BYTES = 1 << 30
MIN_MEMORY_BYTES = 2 << 30
MIN_DISK_BYTES = 5 << 30
NETWORK_FILE_SYSTEMS = ("nfs", "cifs", "smb", "9p", "fuse.sshfs", "glusterfs", "ceph", "lustre", "beegfs", "afs")


def check_machine() -> Iterator[CheckResult]:
    """Yield the results of all checks that need no coordinator or client set up on this machine."""
    yield green("murmur", f"{__version__}, Python {platform.python_version()}, {platform.platform(terse=True)}")
    yield from _check_torch()

    missing = [f"{extra} ({purpose})" for package, (extra, purpose) in EXTRAS.items() if find_spec(package) is None]
    if missing:
        yield green("extras", "not installed: " + ", ".join(missing))
    else:
        yield green("extras", "all installed")

    yield from check_memory(_read_meminfo())
    shared_memory = Path("/dev/shm")
    if shared_memory.is_dir():
        shared_bytes = shutil.disk_usage(shared_memory).total
        if shared_bytes < MIN_SHARED_MEMORY_BYTES:
            message = f"{shared_bytes >> 20} MB: simulations would write models to the disk instead"
            yield yellow("shared memory", message, "start the container with --shm-size=2g")

    yield check_disk(Path.cwd())


def _check_torch() -> Iterator[CheckResult]:
    """Yield the check of torch's installation and, if it is installed, those of the GPUs and of Triton."""
    try:
        torch_version = version("torch")
    except PackageNotFoundError:
        yield red("torch", "not installed: this machine can run a coordinator, but not train", "pip install torch")
        return

    cuda = find_cuda()
    import torch

    threads = f"{torch.get_num_threads()} threads on {os.cpu_count()} processors"
    yield green("torch", f"{torch_version}, {threads}")
    yield check_gpus(cuda)
    if cuda.names:
        yield check_triton()


def _read_meminfo() -> dict[str, int]:
    """Return the sizes in /proc/meminfo in bytes, by name; nothing if the file can't be read."""
    try:
        lines = Path("/proc/meminfo").read_text().splitlines()
    except OSError:
        return {}

    sizes: dict[str, int] = {}
    for line in lines:  # such as "MemTotal:  16384 kB"
        name, _, amount = line.partition(":")
        sizes[name] = int(amount.split()[0]) << 10
    return sizes


def check_memory(meminfo: dict[str, int]) -> Iterator[CheckResult]:
    """Check the free memory, given the bytes by their name in /proc/meminfo. Yield nothing if they are unknown."""
    if "MemAvailable" not in meminfo:
        return

    free_bytes = meminfo["MemAvailable"]
    total_bytes = meminfo["MemTotal"]
    message = f"{free_bytes / 1e9:.1f} of {total_bytes / 1e9:.1f} GB free"
    if free_bytes < MIN_MEMORY_BYTES:
        yield yellow("memory", message, "close other programs: a training process needs at least 0.5 GB")
    else:
        yield green("memory", message)


def check_disk(folder: Path, subject: str = "disk") -> CheckResult:
    """Check the free space on a folder's disk. `subject` is the label of the result."""
    free_bytes = shutil.disk_usage(folder).free
    message = f"{free_bytes / 1e9:.1f} GB free at {folder}"
    if free_bytes < MIN_DISK_BYTES:
        return yellow(subject, message, "free some space, or choose another folder")
    return green(subject, message)


def network_file_system(folder: Path, mounts: str | None = None) -> str:
    """Return the type of a folder's network file system; empty for a local disk, or if the mounts are unknown.

    Args:
        folder: The folder to look up.
        mounts: The content of /proc/mounts; by default, it is read.
    """
    if mounts is None:
        try:
            mounts = Path("/proc/mounts").read_text()
        except OSError:
            return ""

    # The folder is on the longest mount point that contains it. Of two equal ones, the later hides the earlier.
    longest_mount_point = ""
    file_system = ""
    for line in mounts.splitlines():
        fields = line.split()  # device, mount point, file system, …
        if len(fields) <= 2:
            continue
        mount_point = fields[1].replace("\\040", " ")  # the file escapes spaces
        if len(mount_point) >= len(longest_mount_point) and folder.resolve().is_relative_to(mount_point):
            longest_mount_point = mount_point
            file_system = fields[2]
    return file_system if file_system.startswith(NETWORK_FILE_SYSTEMS) else ""
