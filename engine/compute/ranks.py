"""The group of processes that train together: rank, device, and collectives."""

import os
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from time import monotonic
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from murmur.protocol.errors import OperatorError

from ..machine.launchers import LaunchedRank
from .cuda_rules import compute_as_on_cpu
from .devices import default_device

Store = dist.Store  # pyright: ignore[reportPrivateImportUsage]: documented
AGREE_EVERY_S = 0.25  # how soon a stop takes effect; each check costs one small collective


@dataclass(frozen=True, kw_only=True, slots=True)
class Ranks:
    """The processes that train together, as seen from one of them.

    The methods are collectives: every rank calls them in the same order.

    Attributes:
        rank: This process's number, from 0.
        world: The number of processes.
        device: Where this process computes.
        local: This process's number among those on its machine.
    """

    rank: int
    world: int
    device: torch.device
    local: int = 0

    @staticmethod
    def alone(device: str | None = None) -> Ranks:
        """Return a single process without torch.distributed, by default on a GPU if there is one."""
        chosen = torch.device(device) if device else default_device()
        compute_as_on_cpu(chosen)
        return Ranks(rank=0, world=1, device=chosen)

    @staticmethod
    def join(rank: int, world: int, rendezvous: Path, *, starts_device: bool = True) -> Ranks:
        """Join the other ranks on this machine through the file `rendezvous`.

        CPUs communicate through gloo, and GPUs through NCCL with one rank each. Unless it `starts_device`,
        the process has no context on its GPU before `start_device`.

        Raises:
            OperatorError: There are GPUs, but fewer than ranks.
        """
        gpus = torch.cuda.device_count() if torch.cuda.is_available() else 0
        if gpus and world > gpus:
            raise OperatorError(
                f"{world} processes on {gpus} GPUs: each process needs its own GPU, set processes = {gpus}"
            ).without_data()

        device = _device_with(rank)
        if starts_device:
            _start(device)
        if world > 1:
            store = dist.FileStore(str(rendezvous), world)  # pyright: ignore[reportPrivateImportUsage]: documented
            _init_process_group(store, rank, world, device, one_machine=True)
        return Ranks(rank=rank, world=world, device=device, local=rank)

    @staticmethod
    def join_launched(place: LaunchedRank, store: Store) -> Ranks:
        """Join ranks that a launcher has started, perhaps on several machines. Call `start_device` before its use.

        Raises:
            OperatorError: This machine shows several GPUs, but fewer than it has ranks.
        """
        gpus = torch.cuda.device_count() if torch.cuda.is_available() else 0
        if 1 < gpus < place.local_world:  # the launcher may show each rank only its own GPU
            raise OperatorError(
                f"{place.local_world} processes on {gpus} GPUs of a machine: each process needs its own GPU"
            ).without_data()

        device = _device_with(place.local if gpus > 1 else 0)
        one_machine = place.host in ("localhost", "127.0.0.1", "::1")
        _init_process_group(store, place.rank, place.world, device, one_machine=one_machine)
        return Ranks(rank=place.rank, world=place.world, device=device, local=place.local)

    def start_device(self) -> None:
        """Make the rank's GPU that of this process."""
        _start(self.device)

    def sum(self, values: Sequence[float]) -> list[float]:
        """Return the element-wise sums over the ranks, computed in float64."""
        if self.world == 1 or not values:
            return [float(value) for value in values]
        total = torch.tensor([float(value) for value in values], dtype=torch.float64)
        dist.all_reduce(total)
        return total.tolist()

    def minimum(self, value: float) -> float:
        """Return the smallest of the ranks' values. For 0 and 1, that tells whether a condition holds on all ranks."""
        if self.world == 1:
            return value
        smallest = torch.tensor([value], dtype=torch.float64)
        dist.all_reduce(smallest, op=dist.ReduceOp.MIN)
        return float(smallest)

    def secret(self) -> bytes:
        """Return 32 random bytes from the operating system, equal on every rank and independent of the run's seed."""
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

    def broadcast(self, tensor: Tensor) -> None:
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


def create_group_of_one(device: torch.device) -> None:
    """Give a single process a process group, for code that needs one."""
    store = dist.HashStore()  # pyright: ignore[reportPrivateImportUsage]: documented
    _init_process_group(store, rank=0, world=1, device=device, one_machine=True)


def store_address() -> tuple[str, str, int]:
    """Return how the ranks' scripts find each other: a prefix for their keys, and a file, or a host with a port."""
    store: Any = dist.distributed_c10d._get_default_store()  # pyright: ignore[reportPrivateUsage]: it has no public name
    prefix = store.compare_set("scripts", "", os.urandom(8).hex()).decode()  # all ranks get the first one's
    while hasattr(store, "underlying_store"):
        store = store.underlying_store
    return (prefix, store.path, 0) if hasattr(store, "path") else (prefix, store.host, store.port)


def create_script_group(address: tuple[str, str, int], ranks: Ranks, timeout: timedelta | None) -> None:
    """Give a script's process a new group with the scripts of the other ranks. `address` is from `store_address`."""
    prefix, location, port = address
    stores: Any = dist
    store = stores.TCPStore(location, port) if port else stores.FileStore(location, -1)
    if timeout is not None:
        store.set_timeout(timeout)
    start = store.add(f"{prefix}/starts/{ranks.rank}", 1)
    own_keys = stores.PrefixStore(f"{prefix}/{start}", store)
    _init_process_group(own_keys, ranks.rank, ranks.world, ranks.device, one_machine=not port, timeout=timeout)


def _device_with(number: int) -> torch.device:
    """Return the GPU with this number, or the CPU if there is no GPU."""
    return torch.device("cuda", number) if torch.cuda.is_available() else torch.device("cpu")


def _start(device: torch.device) -> None:
    if device.type == "cuda":
        torch.cuda.set_device(device)
        compute_as_on_cpu(device)


def _init_process_group(
    store: Store, rank: int, world: int, device: torch.device, *, one_machine: bool, timeout: timedelta | None = None
) -> None:
    if one_machine and Path("/sys/class/net/lo").exists():
        # gloo's default would resolve the host's name, which may fail.
        os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    backend = "cpu:gloo,cuda:nccl" if device.type == "cuda" else "gloo"
    dist.init_process_group(backend, store=store, rank=rank, world_size=world, timeout=timeout)


class Vote:
    """Lets a decision of rank 0, such as stopping, take effect on every rank at the same step.

    A collective at every step would be slow. So rank 0 decides about every AGREE_EVERY_S, and announces the step of its
    next decision.
    """

    def __init__(self, ranks: Ranks, condition: Callable[[], bool], done: int = 0) -> None:
        """Decide by rank 0's `condition()`, starting after the `done` steps that earlier processes completed."""
        self.ranks = ranks
        self.condition = condition
        self._next_vote_step = done + 1
        self._last_vote_time = monotonic()
        self._last_vote_step = done

    def decided(self, step: int) -> bool:
        """Return whether all ranks act before `step`. Every rank must call this with the same steps.

        With several ranks, this is rank 0's `condition()` at the steps of a vote, and False between them.
        """
        if self.ranks.world == 1:
            return self.condition()
        if step < self._next_vote_step:
            return False

        now = monotonic()
        steps_since_vote = step - self._last_vote_step
        step_s = (now - self._last_vote_time) / max(1, steps_since_vote)
        steps_per_interval = int(AGREE_EVERY_S / max(step_s, 1e-6))
        # At most twice the last distance, because a job's slow first steps would delay the next decision too much.
        steps_ahead = max(1, min(steps_per_interval, 2 * steps_since_vote))

        announcement = torch.tensor([int(self.condition()), step + steps_ahead])
        dist.broadcast(announcement, src=0)  # only rank 0's values count
        decision, self._next_vote_step = (int(number) for number in announcement)
        self._last_vote_time = now
        self._last_vote_step = step
        return bool(decision)


# Messages of torch's CPU allocator, CUDA, NCCL, cuBLAS and cuDNN; torch has a class only for its own GPU allocator.
NO_MEMORY = re.compile("can't allocate memory|out of memory|_STATUS_ALLOC_FAILED")


def out_of_memory(error: BaseException) -> bool:
    """Return whether an error means that the machine or its GPU ran out of memory."""
    if isinstance(error, (MemoryError, torch.OutOfMemoryError)):
        return True
    return isinstance(error, RuntimeError) and NO_MEMORY.search(str(error)) is not None
