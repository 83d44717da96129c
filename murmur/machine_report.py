"""Checks a machine for training: Python and packages, GPUs with torch and the driver, memory, disk."""

from __future__ import annotations

import os
import platform
import shutil
import warnings
from collections.abc import Iterator
from dataclasses import dataclass
from importlib.metadata import PackageNotFoundError, version
from importlib.util import find_spec
from pathlib import Path

from murmur import __version__
from murmur.clients.checks.check_result import CheckResult, green, red, yellow

EXTRAS = {  # packages and purpose of each extra
    "opacus": ("dp", "local differential privacy"),
    "optuna": ("tune", "murmur tune"),
    "numba": ("compiled", "fast simulations of small networks"),
    "psycopg": ("postgres", "coordinators with PostgreSQL"),
    "obstore": ("s3", "models in S3"),
    "ray": ("ray", "simulations on several machines"),
}
LEAST_SHARED, LEAST_MEMORY, LEAST_DISK = 1 << 30, 2 << 30, 5 << 30  # bytes; smaller values cause a warning
NETWORK = ("nfs", "cifs", "smb", "9p", "fuse.sshfs", "glusterfs", "ceph", "lustre", "beegfs", "afs")


def machine() -> Iterator[CheckResult]:
    """All checks of a machine that need no Murmur installation."""
    yield green("murmur", f"{__version__}, Python {platform.python_version()}, {platform.platform(terse=True)}")
    yield from _torch()
    missing = [f"{extra} ({use})" for package, (extra, use) in EXTRAS.items() if find_spec(package) is None]
    yield green("extras", "not installed: " + ", ".join(missing) if missing else "all installed")
    yield from memory(_meminfo())
    shared = Path("/dev/shm")
    if shared.is_dir() and (size := shutil.disk_usage(shared).total) < LEAST_SHARED:
        yield yellow("shared memory", f"{size >> 20} MB: simulations would write models to the disk instead",
                     "start the container with --shm-size=2g")  # fmt: skip
    yield disk(Path.cwd())


@dataclass(frozen=True, kw_only=True, slots=True)
class Cuda:
    """GPUs as seen by torch and by the system. built_for: CUDA version of the torch build; None: a CPU build."""

    driver: str | None
    built_for: str | None
    names: tuple[str, ...]
    warned: str


def _torch() -> Iterator[CheckResult]:
    try:
        found = version("torch")
    except PackageNotFoundError:
        yield red("torch", "not installed: this machine can run a coordinator, but not train", "pip install torch")
        return
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        import torch

        names = tuple(torch.cuda.get_device_name(i) for i in range(torch.cuda.device_count()))
        available = torch.cuda.is_available()
    threads = f"{torch.get_num_threads()} threads on {os.cpu_count()} processors"
    yield green("torch", f"{found}, {threads}")
    yield gpus(
        Cuda(
            driver=_driver(),
            built_for=torch.version.cuda,
            names=names if available else (),
            warned=" ".join(str(w.message) for w in caught),
        )
    )


def gpus(cuda: Cuda) -> CheckResult:
    """Whether torch can use the machine's GPUs, with advice if not."""
    if cuda.names:
        return green("GPU", f"{len(cuda.names)} x {cuda.names[0]}, driver {cuda.driver or '?'}, CUDA {cuda.built_for}")
    if cuda.driver is None:
        return green("GPU", "none: training runs on the CPU")
    if cuda.built_for is None:
        return red("GPU", f"the driver {cuda.driver} is installed, but this PyTorch is the CPU build",
                   "install PyTorch for the driver's CUDA version from https://pytorch.org/get-started")  # fmt: skip
    if "too old" in cuda.warned:
        said = f"the driver {cuda.driver} is too old for this PyTorch, which needs CUDA {cuda.built_for}"
        return red("GPU", said, "update the driver, or install PyTorch for an older CUDA version")
    return red("GPU", f"PyTorch for CUDA {cuda.built_for} finds no device; the driver is {cuda.driver}",
               "check nvidia-smi and CUDA_VISIBLE_DEVICES; start containers with --gpus all")  # fmt: skip


def _driver() -> str | None:
    """The version of NVIDIA's kernel module, if it is loaded."""
    try:
        words = Path("/proc/driver/nvidia/version").read_text().split()
    except OSError:
        return None
    return next((word for word in words if word[:1].isdigit() and "." in word), "?")


def _meminfo() -> dict[str, int]:
    try:
        lines = Path("/proc/meminfo").read_text().splitlines()
    except OSError:
        return {}
    return {name: int(rest.split()[0]) << 10 for name, _, rest in (line.partition(":") for line in lines)}


def memory(info: dict[str, int]) -> Iterator[CheckResult]:
    """info: bytes by their name in /proc/meminfo; empty if there is none."""
    if "MemAvailable" not in info:
        return
    free = info["MemAvailable"]
    total = info["MemTotal"]
    said = f"{free / 1e9:.1f} of {total / 1e9:.1f} GB free"
    if free < LEAST_MEMORY:
        yield yellow("memory", said, "close other programs: a training process needs at least 0.5 GB")
    else:
        yield green("memory", said)


def disk(place: Path, subject: str = "disk") -> CheckResult:
    """Free space on a folder's disk."""
    free = shutil.disk_usage(place).free
    said = f"{free / 1e9:.1f} GB free at {place}"
    return (
        yellow(subject, said, "free some space, or choose another folder")
        if free < LEAST_DISK
        else green(subject, said)
    )


def network_disk(place: Path, mounts: str | None = None) -> str:
    """The type of a folder's network file system; empty for a local disk. mounts: content of /proc/mounts."""
    if mounts is None:
        try:
            mounts = Path("/proc/mounts").read_text()
        except OSError:
            return ""
    best = ""
    kind = ""
    for fields in (line.split() for line in mounts.splitlines()):
        at = fields[1].replace("\\040", " ") if len(fields) > 2 else ""
        if at and len(at) >= len(best) and place.resolve().is_relative_to(at):
            best = at
            kind = fields[2]
    return kind if kind.startswith(NETWORK) else ""
