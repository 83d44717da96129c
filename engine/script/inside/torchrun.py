"""Lets a site's training processes replace those that torchrun or `spawn` would start for a script."""

import os
from collections.abc import Callable
from contextlib import ExitStack
from datetime import timedelta
from typing import NamedTuple

import torch
import torch.distributed as dist

from murmur.protocol.errors import OperatorError

from ...compute.cuda_rules import lenient_kernels
from ...compute.devices import current_device
from ...compute.ranks import Ranks, create_group_of_one, create_script_group, store_address
from .patches import Patch

VARIABLES = (  # those that torchrun sets
    *("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"),
    *("GROUP_RANK", "GROUP_WORLD_SIZE", "ROLE_NAME", "ROLE_RANK", "ROLE_WORLD_SIZE"),
    *("TORCHELASTIC_RUN_ID", "TORCHELASTIC_RESTART_COUNT", "TORCHELASTIC_MAX_RESTARTS"),
)


def group_size() -> int:
    return dist.get_world_size() if dist.is_initialized() else 1


class Place(NamedTuple):
    """The training process for which a script runs, among the site's, and where their scripts find each other."""

    ranks: Ranks
    local_world: int = 1
    store: tuple[str, str, int] | None = None

    @staticmethod
    def current(gpu: int | None = None) -> Place:
        """Return the place of this process. The script gets the GPU with this number, or else this process's own."""
        device = current_device() if gpu is None else torch.device("cuda", gpu)
        world = group_size()
        rank = dist.get_rank() if world > 1 else 0
        local_world = int(os.environ.get("LOCAL_WORLD_SIZE", world)) if world > 1 else 1
        local = device.index if device.type == "cuda" else rank % local_world  # scripts take it for their GPU's number
        ranks = Ranks(rank=rank, world=world, device=device, local=local)
        return Place(ranks, local_world, store_address() if world > 1 else None)


class Torchrun:
    """The GPU, the environment variables and the process group of a script.

    Attributes:
        is_distributed: Whether the script has created a group. If not, only the first process trains.
    """

    def __init__(self, place: Place, stack: ExitStack, *, always_sets_variables: bool) -> None:
        """`always_sets_variables` sets them in a single process too, where they make many scripts need a GPU."""
        self._place = place
        self._ranks = place.ranks
        self._is_joining = False
        self.is_distributed = False

        if self._ranks.device.type == "cuda":
            if self._ranks.device.index:  # the first is the default, and this would start the driver
                torch.cuda.set_device(self._ranks.device)
            lenient_kernels()
            stack.enter_context(Patch.COUNT_GPUS.replaced_by(self._count_gpus))
        if always_sets_variables or self._ranks.world > 1:
            self._set_variables()

        stack.enter_context(Patch.INIT_GROUP.replaced_by(self._init_group))
        stack.enter_context(Patch.INIT_MESH.replaced_by(self._init_group))
        stack.enter_context(Patch.DESTROY_GROUP.replaced_by(lambda *_, **__: None))
        stack.enter_context(Patch.DDP.replaced_by(self._wrap_model))
        stack.enter_context(Patch.SPAWN.replaced_by(self._spawn))

    @property
    def is_idle(self) -> bool:
        return self._ranks.rank > 0 and not self.is_distributed

    @property
    def training_ranks(self) -> Ranks:
        return self._ranks if self.is_distributed else Ranks(rank=0, world=1, device=self._ranks.device)

    def require_processes(self, wanted: int) -> None:
        """Raise OperatorError if a script wants to start processes, and the site has another number."""
        if wanted > 1 and wanted != self._ranks.world:
            raise OperatorError(
                f"the script trains with {wanted} processes, and this site has {self._ranks.world}: set processes = "
                f"{wanted} in client.toml, or use `murmur up --processes {wanted}`. A simulated site has one"
            ).without_data()

    def _set_variables(self) -> None:
        os.environ["RANK"] = os.environ["ROLE_RANK"] = str(self._ranks.rank)
        os.environ["LOCAL_RANK"] = str(self._ranks.local)
        os.environ["WORLD_SIZE"] = os.environ["ROLE_WORLD_SIZE"] = str(self._ranks.world)
        os.environ["LOCAL_WORLD_SIZE"] = str(self._place.local_world)
        os.environ.setdefault("MASTER_ADDR", "localhost")  # libraries require both, and nothing connects to them
        os.environ.setdefault("MASTER_PORT", "29500")
        os.environ.setdefault("GROUP_RANK", "0")  # on several machines, the rank has set both
        os.environ.setdefault("GROUP_WORLD_SIZE", "1")
        os.environ.setdefault("ROLE_NAME", "default")
        os.environ.setdefault("TORCHELASTIC_RUN_ID", "none")
        os.environ.setdefault("TORCHELASTIC_RESTART_COUNT", "0")
        os.environ.setdefault("TORCHELASTIC_MAX_RESTARTS", "0")

    def _init_group(self, initialize: Callable[..., None], *arguments: object, **options: object) -> None:
        if self._is_joining:  # Murmur's own call
            initialize(*arguments, **options)
            return
        values = (*arguments, *options.values())
        self._join_group(timeout=next((value for value in values if isinstance(value, timedelta)), None))

    def _join_group(self, timeout: timedelta | None = None) -> None:
        if self.is_distributed:
            return
        self._set_variables()
        self._is_joining = True
        if self._place.store is None:
            create_group_of_one(self._ranks.device)
        else:
            create_script_group(self._place.store, self._ranks, timeout)
        self._is_joining = False
        self.is_distributed = True

    def _wrap_model(self, initialize: Callable[..., None], *arguments: object, **options: object) -> None:
        self._join_group()
        initialize(*arguments, **options)

    def _spawn(
        self, _: object, fn: Callable[..., object], args: tuple[object, ...] = (), nprocs: int = 1, **__: object
    ) -> None:
        self.require_processes(nprocs)
        world = self._ranks.world
        if nprocs != world:
            raise OperatorError(
                f"the script starts one process, and this site has {world}: set processes = 1"
            ).without_data()
        fn(self._ranks.local, *args)

    def _count_gpus(self, count: Callable[[], int]) -> int:
        """Count only the GPUs that have a process. Libraries would start processes of their own for the others."""
        return min(count(), max(self._place.local_world, self._ranks.local + 1))
