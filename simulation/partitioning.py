"""Divides a data set among virtual clients, reproducibly from a seed."""

from murmur.engine.data.partitioning import (
    METHODS,
    Partition,
    as_array,
    by_feature,
    by_group,
    class_shares,
    dirichlet,
    divide,
    iid,
    one_each,
    quantity,
    shards,
)

__all__ = [
    "METHODS",
    "Partition",
    "as_array",
    "by_feature",
    "by_group",
    "class_shares",
    "dirichlet",
    "divide",
    "iid",
    "one_each",
    "quantity",
    "shards",
]
