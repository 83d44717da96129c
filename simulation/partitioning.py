"""Divides a data set among virtual clients, reproducibly from a seed."""

from murmur.engine.data.partitioning import (
    METHODS,
    Partition,
    by_feature,
    by_group,
    class_shares,
    dirichlet,
    divide,
    iid,
    quantity,
    shards,
)

__all__ = [
    "METHODS",
    "Partition",
    "by_feature",
    "by_group",
    "class_shares",
    "dirichlet",
    "divide",
    "iid",
    "quantity",
    "shards",
]
