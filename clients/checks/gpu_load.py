"""Finds out whether other programs use the GPUs. It asks nvidia-smi, because asking CUDA would take memory on them."""

import subprocess
from collections.abc import Sequence

BUSY_PERCENT = 25  # of the time or of the memory; a desktop takes less
NEEDED_MIB = 1536  # for CUDA's context, the libraries and a small training
QUERY = ["nvidia-smi", "--query-gpu=uuid,utilization.gpu,memory.used,memory.free", "--format=csv,noheader,nounits"]
QUERY_S = 10.0


def describe_busy_gpus(uuids: Sequence[str]) -> list[str]:
    """Return a sentence about each of these GPUs that is busy or full; none if nvidia-smi can't tell.

    Args:
        uuids: torch's UUID of each GPU, from cuda:0 on. nvidia-smi numbers them differently, and lists hidden ones.
    """
    loads = _read_loads()
    sentences: list[str] = []
    for index, uuid in enumerate(uuids):
        if uuid not in loads:
            continue

        busy_percent, used_mib, free_mib = loads[uuid]
        used_percent = 100 * used_mib / (used_mib + free_mib)
        if max(busy_percent, used_percent) > BUSY_PERCENT or free_mib < NEEDED_MIB:
            sentences.append(f"cuda:{index} is {busy_percent} % busy, with {used_mib:,} MiB used and {free_mib:,} free")
    return sentences


def _read_loads() -> dict[str, tuple[int, int, int]]:
    """Return each GPU's utilization in percent and its used and free memory in MiB, by UUID."""
    try:
        output = subprocess.run(QUERY, capture_output=True, text=True, timeout=QUERY_S, check=True).stdout
    except OSError, subprocess.SubprocessError:
        return {}

    loads: dict[str, tuple[int, int, int]] = {}
    for line in output.splitlines():
        uuid, *values = line.split(", ")
        if len(values) == 3 and all(value.isdecimal() for value in values):  # some GPUs answer "[N/A]"
            busy_percent, used_mib, free_mib = map(int, values)
            loads[uuid.removeprefix("GPU-")] = (busy_percent, used_mib, free_mib)
    return loads
