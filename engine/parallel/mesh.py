"""A rank's position in the parallel plan, on each axis.

Ranks are numbered with `tensor` changing fastest, because it communicates most, then `shard`, `data` and `pipeline`.
"""

import functools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch.distributed as dist
from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

from murmur.protocol.recipes.training import Parallel

from ..compute.ranks import Ranks

AXES = ("pipeline", "data", "shard", "tensor")


@dataclass(frozen=True, kw_only=True, slots=True)
class Mesh:
    """The ranks arranged in a grid, and this rank's position in it.

    A replica is a set of ranks that compute on the same examples.

    Attributes:
        ranks: This rank and the number of ranks.
        sizes: The length of each axis, in the order of AXES.
    """

    ranks: Ranks
    sizes: tuple[int, ...]

    @staticmethod
    def of(plan: Parallel, ranks: Ranks) -> Mesh:
        """Arrange the ranks as the plan says, using the rest for `data`. A single process has the whole model."""
        if ranks.world > 1:
            pipeline = plan.pipeline
            shard = plan.shard
            tensor = plan.tensor
        else:
            pipeline = shard = tensor = 1
        data = ranks.world // (pipeline * shard * tensor)
        return Mesh(ranks=ranks, sizes=(pipeline, data, shard, tensor))

    def rank_at(self, pipeline: int, data: int, shard: int, tensor: int) -> int:
        """Return the rank at the given position on each axis."""
        _, data_size, shard_size, tensor_size = self.sizes
        return ((pipeline * data_size + data) * shard_size + shard) * tensor_size + tensor

    def size(self, axis: str) -> int:
        """Return the length of an axis."""
        return self.sizes[AXES.index(axis)]

    def position(self, axis: str) -> int:
        """Return this rank's position on an axis."""
        rank = self.ranks.rank
        for name, size in zip(reversed(AXES), reversed(self.sizes), strict=True):
            if name == axis:
                return rank % size
            rank //= size
        raise KeyError(axis)

    @property
    def replicas(self) -> int:
        """The number of parts into which the examples are divided."""
        return self.size("data") * self.size("shard")

    @property
    def replica(self) -> int:
        """The index of this rank's part of the examples."""
        return self.position("data") * self.size("shard") + self.position("shard")

    @property
    def replica_ranks(self) -> Ranks:
        """The replicas, each treated as one rank, for dividing examples."""
        return Ranks(rank=self.replica, world=self.replicas, device=self.ranks.device)

    @property
    def splits_model(self) -> bool:
        """Whether a rank has only a part of the model; otherwise DDP is used."""
        return self.replicas < self.ranks.world or self.size("shard") > 1

    @property
    def reports_totals(self) -> bool:
        """Whether this rank's totals count: only one rank of each replica has its outputs."""
        return self.position("tensor") == 0 and self.position("pipeline") == self.size("pipeline") - 1

    @property
    def seed_index(self) -> int:
        """The index that seeds the model's random choices, equal on ranks with the same layers and examples."""
        return self.position("pipeline") * self.replicas + self.replica

    @property
    def devices(self) -> DeviceMesh:
        """torch's mesh of these ranks; creating it and the groups of its axes is a collective."""
        return _device_mesh(self.ranks.device.type, self.sizes)

    def along(self, axis: str) -> dist.ProcessGroup:
        """Return the group of ranks whose positions differ from this one's only on the given axis."""
        return self.devices[axis].get_group()

    def sum_along(self, tensor: Tensor, axis: str) -> Tensor:
        """Replace the tensor by its sum along an axis, in place."""
        if self.size(axis) > 1:
            dist.all_reduce(tensor, group=self.along(axis))
        return tensor

    def average(self, tensors: Sequence[Tensor]) -> None:
        """Replace floating-point tensors by their mean over the replicas, in place."""
        if self.replicas <= 1:
            return
        for tensor in tensors:
            self.sum_along(tensor, "data")
            self.sum_along(tensor, "shard")
            tensor.div_(self.replicas)


@functools.cache
def _device_mesh(device_type: str, sizes: tuple[int, ...]) -> DeviceMesh:
    """Return torch's mesh. It is cached because its process groups live as long as the process."""
    mesh: Any = init_device_mesh(device_type, sizes, mesh_dim_names=AXES)
    return mesh
