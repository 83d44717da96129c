"""The environment variables that describe the stand-in GPUs."""

import os
from itertools import takewhile
from typing import NamedTuple


class Settings(NamedTuple):
    """The machine that the stand-in simulates.

    Attributes:
        gpus: The GPUs of the machine.
        visible_gpus: Those that CUDA_VISIBLE_DEVICES leaves to this process.
        memory_bytes: The device memory that this process can use.
        capability: The major compute capability. From 8 on, a GPU computes in bf16.
    """

    gpus: int
    visible_gpus: int
    memory_bytes: int
    capability: int


def read_settings() -> Settings:
    gpus = int(os.environ.get("STAND_IN_GPUS", "1"))
    return Settings(
        gpus=gpus,
        visible_gpus=_count_visible(gpus),
        memory_bytes=int(float(os.environ.get("STAND_IN_MEMORY", "16e9"))),
        capability=int(os.environ.get("STAND_IN_CAPABILITY", "8")),
    )


def _count_visible(gpus: int) -> int:
    """Count as CUDA does, up to the first entry that is not a GPU's index."""
    selection = os.environ.get("CUDA_VISIBLE_DEVICES")
    if selection is None:
        return gpus
    indices = {str(index) for index in range(gpus)}
    selected = takewhile(lambda entry: entry.strip() in indices, selection.split(","))
    return len(list(selected))
