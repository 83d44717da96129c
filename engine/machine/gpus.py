"""The machine's NVIDIA GPUs, as the system and torch see them. Only `find_cuda` imports torch."""

import os
import re
import warnings
from dataclasses import dataclass
from functools import cache
from pathlib import Path

DEVICES = Path("/dev")
WSL_DEVICE = "dxg"  # WSL 2 has this one for GPUs of any maker
WSL_CUDA = Path("/usr/lib/wsl/lib/libcuda.so.1")  # Windows puts it there if it has NVIDIA's driver
MIG = Path("/proc/driver/nvidia/capabilities")  # lists the partitions of divided GPUs
DRIVER_VERSION = Path("/proc/driver/nvidia/version")
NO_DEVICES = ("", "-1", "NoDevFiles")  # values of CUDA_VISIBLE_DEVICES with which people and Slurm hide all GPUs


@dataclass(frozen=True, kw_only=True, slots=True)
class Cuda:
    """The GPUs as torch and the system see them.

    Attributes:
        driver: The version of NVIDIA's driver; None if it is not loaded.
        built_for: The CUDA version of the torch build; None for a CPU build.
        names: The names of the GPUs that torch can use.
        warned: The warnings that torch gave while it looked for them.
        installed: The number of GPUs that have a device file. In WSL 2, all share one.
        hidden: Whether CUDA_VISIBLE_DEVICES hides all GPUs on purpose.
    """

    driver: str | None
    built_for: str | None
    names: tuple[str, ...]
    warned: str
    installed: int = 0
    hidden: bool = False

    @property
    def is_unusable(self) -> bool:
        """Whether the machine has GPUs that it means to use, and torch can use none."""
        has_gpus = self.installed > 0 or self.driver is not None
        return has_gpus and not self.names and not self.hidden


@cache
def find_cuda() -> Cuda:
    """Ask torch and the system for the GPUs. This takes no memory on them.

    Call it before anything else uses `torch.cuda`: torch reports an old driver only in a warning, and only once.
    """
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        import torch

        usable_count = torch.cuda.device_count() if torch.cuda.is_available() else 0
        names = tuple(torch.cuda.get_device_name(index) for index in range(usable_count))

    return Cuda(
        driver=_read_driver_version(),
        built_for=torch.version.cuda,
        names=names,
        warned=" ".join(str(warning.message) for warning in caught),
        installed=_count_device_files() or int(os.path.exists(WSL_CUDA)),
        hidden=os.environ.get("CUDA_VISIBLE_DEVICES") in NO_DEVICES,
    )


def gpu_count() -> int:
    """Return the number of NVIDIA GPUs that CUDA can see in this process, without importing torch.

    GPUs that are divided into partitions (MIG) count as one in total, because a process can use only one partition.
    """
    devices = _count_device_files()
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    if visible is None:
        has_partitions = any(MIG.glob("gpu*/mig/gi*"))
        return min(devices, 1) if has_partitions else devices

    valid_entries = 0
    for entry in map(str.strip, visible.split(",")):
        if entry.startswith("MIG-"):
            return min(devices, 1)
        is_uuid = entry.startswith("GPU-")
        is_index = entry.isdecimal() and int(entry) < devices
        if not (is_uuid or is_index):
            break  # CUDA ignores the entries after the first invalid one
        valid_entries += 1
    return min(devices, valid_entries)


def gpu_devices() -> list[Path]:
    """Return the device files through which CUDA reaches this machine's GPUs."""
    return sorted([*DEVICES.glob("nvidia*"), *DEVICES.glob(WSL_DEVICE)])


def rank_environment(world: int) -> dict[str, str]:
    """Return this process's environment variables, with no more visible GPUs than there are ranks.

    Lightning and the Hugging Face Trainer use every GPU that they see. Lightning would start the agent's command again
    for each one, or divide the data among ranks that don't exist.
    """
    environment = os.environ.copy()
    if gpu_count() > world:
        visible = environment.get("CUDA_VISIBLE_DEVICES")
        gpus = visible.split(",") if visible else [str(number) for number in range(world)]
        environment["CUDA_VISIBLE_DEVICES"] = ",".join(gpus[:world])
    return environment


def _count_device_files() -> int:
    return sum(bool(re.fullmatch(r"nvidia\d+", entry)) for entry in os.listdir("/dev"))


def _read_driver_version() -> str | None:
    """Return the version of NVIDIA's kernel module: None if it is not loaded, and "?" if it names no version."""
    try:
        words = DRIVER_VERSION.read_text().split()
    except OSError:
        return None
    return next((word for word in words if word[:1].isdigit() and "." in word), "?")
