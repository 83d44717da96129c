"""Decides how many processes of a script a simulation has: those of the clients that train, and of those that wait.

A client without a process is only its saved state, and restarts for its next job.
"""

import logging
import math

import torch

from murmur.engine.task.kind import ScriptMemory, ScriptTask
from murmur.protocol.system.memory import available_bytes

log = logging.getLogger(__name__)

MOST_WAITING = 32  # that share their data. Each has some 30 MB of its own, besides its model.
MOST_WAITING_ON_GPU = 4  # or one for each core, because so many train at the same time
CONTEXT_BYTES = 700_000_000  # that a process takes of a GPU besides its tensors: CUDA's context, and libraries
UNTRAINED_GPU_SHARE = 0.1  # for scripts that wait before any training has shown what it needs
MARGIN = 2  # processes that must still fit: the next one, and one for all else
RESTARTS = (
    "the memory is too small for a process of the script for each client, so some start again in each round. That is "
    "slow, and loses the variables that don't survive a restart"
)


class ScriptRoom:
    """What the clients' scripts have taken so far, and what follows from that.

    Attributes:
        has_trained: Whether a script has been measured after a training.
    """

    def __init__(self) -> None:
        self.has_trained = False
        self._has_gpu = False
        self._has_warned = False
        self._most_training = 1

    def are_too_many(self, shares: int) -> bool:
        """Return whether a script has so many shares that none keeps its process."""
        return shares > (max(MOST_WAITING_ON_GPU, torch.get_num_threads()) if self._has_gpu else MOST_WAITING)

    def workers(self) -> int:
        """Return how many scripts may compute at the same time: one, until a training has shown what it needs."""
        return min(torch.get_num_threads(), self._most_training)

    def may_wait(self, script: ScriptTask, shares: int, *, has_trained: bool) -> bool:
        """Return whether a script may keep its process. `shares` is 0 if its clients have their own data."""
        is_first_training = has_trained and not self.has_trained
        if self.are_too_many(shares) and not is_first_training:
            return False
        memory = script.memory()
        if memory is None:
            return True

        self._has_gpu |= memory.gpu is not None
        further = _further_processes(memory)
        if is_first_training:
            self.has_trained = True
            self._most_training = max(1, further)  # with its own place, that leaves one for all else
        if self.are_too_many(shares):
            return False
        if memory.gpu and not self.has_trained:
            return further >= MARGIN and memory.gpu.free >= (1 - UNTRAINED_GPU_SHARE) * memory.gpu.total

        fits = further >= MARGIN
        if not fits and not self._has_warned:
            log.warning(RESTARTS)
            self._has_warned = True
        return fits


def _further_processes(memory: ScriptMemory) -> int:
    """Return how many more like this one would fit."""
    in_main_memory = available_bytes() / max(1, memory.own_peak)
    on_gpu = memory.gpu.free / (memory.gpu.peak + CONTEXT_BYTES) if memory.gpu else math.inf
    return int(min(in_main_memory, on_gpu, 2**31))
