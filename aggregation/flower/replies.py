"""Updates in the form that Flower strategies receive."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from murmur.protocol.messages import TRAIN_LOSS
from murmur.protocol.metrics import Totals
from murmur.protocol.tensors import Layout, check_file, map_file
from murmur.protocol.wire import from_bf16

Array = np.ndarray[Any, Any]


@dataclass(frozen=True, kw_only=True)
class Reply:
    """The result of one client, or of all together, for a strategy.

    Attributes:
        client: The client's id; empty for the mean of all.
        weight: Flower's "num-examples".
        metrics: The (sum, count) of each metric.
        update: A function that returns a tensor's trained values minus the version's, given its name.
    """

    client: str
    weight: float
    metrics: Totals
    update: Callable[[str], Array]


def reply_from_file(client: str, path: Path, wire: Layout, weight: float, metrics: Totals) -> Reply:
    """Return the reply for a plain update in a file; raise BadUpdate unless the file has the layout `wire`."""
    check_file(path, wire)
    mapped = map_file(path, wire)
    bf16_names = {spec.name for spec in wire.tensors if spec.dtype == "BF16"}

    def update(name: str) -> Array:
        return from_bf16(mapped[name]) if name in bf16_names else mapped[name]

    return Reply(client=client, weight=weight, metrics=metrics, update=update)


def reply_from_mean(mean: Mapping[str, Array], metrics: Totals) -> Reply:
    """Return a cohort's mean as one reply. Its weight is the number of training examples if known, otherwise 1."""
    weight = metrics.get(TRAIN_LOSS, (0.0, 0.0))[1] or 1.0
    return Reply(client="", weight=weight, metrics=metrics, update=lambda name: mean[name])
