"""Refuses a script that divides its model or its optimizer among processes. Murmur sends those of the first."""

from collections.abc import Iterable

from torch import nn

from murmur.protocol.errors import OperatorError

_NAME_BY_CLASS = {
    "FullyShardedDataParallel": "FSDP",
    "FSDPModule": "FSDP (fully_shard)",
    "DeepSpeedEngine": "DeepSpeed",
    "ZeroRedundancyOptimizer": "ZeroRedundancyOptimizer",
    "DTensor": "DTensor",
}


def refuse_sharding(model: nn.Module, training_objects: Iterable[object]) -> None:
    """Raise OperatorError if one of these objects, or a part of the model, is sharded."""
    for part in (*model.modules(), *training_objects, *model.parameters()):
        for base in type(part).__mro__:
            if name := _NAME_BY_CLASS.get(base.__name__):
                raise OperatorError(
                    f"the script shards its training with {name}, and Murmur needs the whole model and optimizer in "
                    "each process: use DistributedDataParallel, or write a task with [parallel]"
                ).without_data()
