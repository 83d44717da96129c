"""The group of processes that train together: rank, device, and collectives."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from time import monotonic

import torch
import torch.distributed as dist
from torch import Tensor

from murmur.protocol.errors import OperatorError

from ...trainer.launchers import LaunchedRank
from ..float32 import exact_convolutions

Store = dist.Store  # pyright: ignore[reportPrivateImportUsage]: documented
AGREE_EVERY_S = 0.25  # how soon a stop takes effect; each check costs one small collective


@dataclass(frozen=True, kw_only=True, slots=True)
class Ranks:
    """Rank `rank` of `world`. Methods are collectives: every rank calls them in the same order.

    local: its number among the ranks on its machine.
    """

    rank: int
    world: int
    device: torch.device
    local: int = 0

    @staticmethod
    def alone(device: str | None = None) -> Ranks:
        """A single process, on a GPU if there is one, without torch.distributed."""
        exact_convolutions()
        found = device or ("cuda:0" if torch.cuda.is_available() else "cpu")
        return Ranks(rank=0, world=1, device=torch.device(found))

    @staticmethod
    def join(rank: int, world: int, rendezvous: Path) -> Ranks:
        """Join the other ranks through a common file; gloo between CPUs, NCCL between GPUs with one rank each.

        Raises OperatorError if there are GPUs but fewer than ranks.
        """
        gpus = torch.cuda.device_count() if torch.cuda.is_available() else 0
        if gpus and world > gpus:
            raise OperatorError(
                f"{world} processes on {gpus} GPUs: each process needs its own GPU, set processes = {gpus}"
            )
        device = _device(rank)
        if world > 1:
            store = dist.FileStore(str(rendezvous), world)  # pyright: ignore[reportPrivateImportUsage]: documented
            _meet(store, rank, world, device, one_machine=True)
        return Ranks(rank=rank, world=world, device=device, local=rank)

    @staticmethod
    def gather(place: LaunchedRank, store: Store) -> Ranks:
        """Join ranks that a launcher has started, perhaps on several machines.

        Raises OperatorError if a machine has fewer GPUs than ranks.
        """
        gpus = torch.cuda.device_count() if torch.cuda.is_available() else 0
        if 1 < gpus < place.here:  # the launcher may show each rank only its own GPU
            raise OperatorError(f"{place.here} processes on {gpus} GPUs of a machine: each process needs its own GPU")
        device = _device(place.local if gpus > 1 else 0)
        _meet(store, place.rank, place.world, device, one_machine=place.host in ("localhost", "127.0.0.1", "::1"))
        return Ranks(rank=place.rank, world=place.world, device=device, local=place.local)

    def sum(self, values: Sequence[float]) -> list[float]:
        """Element-wise float64 sums over the ranks."""
        if self.world == 1 or not values:
            return [float(v) for v in values]
        total = torch.tensor([float(v) for v in values], dtype=torch.float64)
        dist.all_reduce(total)
        return total.tolist()

    def least(self, value: float) -> float:
        """The smallest of the ranks' values."""
        if self.world == 1:
            return value
        smallest = torch.tensor([value], dtype=torch.float64)
        dist.all_reduce(smallest, op=dist.ReduceOp.MIN)
        return float(smallest)

    def secret(self) -> bytes:
        """32 random bytes from the operating system, the same on every rank and independent of the run's seed."""
        key = os.urandom(32)
        if self.world == 1:
            return key
        shared = torch.frombuffer(bytearray(key), dtype=torch.uint8)
        dist.broadcast(shared, src=0)
        return shared.numpy().tobytes()

    def sum_to_first(self, tensor: Tensor) -> None:
        """Replace rank 0's tensor by the sum of all ranks', in place; those of the others become undefined."""
        if self.world > 1:
            dist.reduce(tensor, dst=0)

    def tell(self, tensor: Tensor) -> None:
        """Replace every rank's tensor by that of rank 0, in place."""
        if self.world > 1:
            dist.broadcast(tensor, src=0)

    def average(self, tensors: Sequence[Tensor]) -> None:
        """Replace floating-point tensors by their mean over the ranks, in place."""
        if self.world == 1:
            return
        for tensor in tensors:
            dist.all_reduce(tensor)
            tensor.div_(self.world)


def _device(number: int) -> torch.device:
    exact_convolutions()
    if not torch.cuda.is_available():
        return torch.device("cpu")
    device = torch.device("cuda", number)
    torch.cuda.set_device(device)
    return device


def _meet(store: Store, rank: int, world: int, device: torch.device, *, one_machine: bool) -> None:
    if one_machine and Path("/sys/class/net/lo").exists():
        # gloo's default would resolve the host's name, which may fail.
        os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    backend = "cpu:gloo,cuda:nccl" if device.type == "cuda" else "gloo"
    dist.init_process_group(backend, store=store, rank=rank, world_size=world)


class Vote:
    """Lets a decision of rank 0, such as stopping, take effect on every rank at the same step.

    Rank 0 decides at intervals of AGREE_EVERY_S and announces the next step at which it does. done: steps completed by
    earlier processes.
    """

    def __init__(self, ranks: Ranks, wished: Callable[[], bool], done: int = 0) -> None:
        self.ranks = ranks
        self.wished = wished
        self.next = done + 1
        self.asked_at = monotonic()
        self.asked_step = done

    def decided(self, step: int) -> bool:
        """Whether all ranks act before `step`; called with the same steps on every rank."""
        if self.ranks.world == 1:
            return self.wished()
        if step < self.next:
            return False
        now = monotonic()
        step_s = (now - self.asked_at) / max(1, step - self.asked_step)
        # At most twice the last distance, because a job's slow first steps would delay the next decision too much.
        ahead = max(1, min(int(AGREE_EVERY_S / max(step_s, 1e-6)), 2 * (step - self.asked_step)))
        word = torch.tensor([int(self.wished()), step + ahead])
        dist.broadcast(word, src=0)
        granted, self.next = (int(x) for x in word)
        self.asked_at = now
        self.asked_step = step
        return bool(granted)


# Messages of torch's CPU allocator, CUDA, NCCL, cuBLAS and cuDNN; torch has a class only for its own GPU allocator.
NO_MEMORY = re.compile("can't allocate memory|out of memory|_STATUS_ALLOC_FAILED")


def out_of_memory(error: BaseException) -> bool:
    """Whether the machine or its GPU ran out of memory."""
    return isinstance(error, (MemoryError, torch.OutOfMemoryError)) or (
        isinstance(error, RuntimeError) and NO_MEMORY.search(str(error)) is not None
    )
