"""Updates in the form that Flower strategies receive."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from murmur.protocol.messages import TRAIN_LOSS
from murmur.protocol.metrics import Totals
from murmur.protocol.tensors import FLOATS, Layout, check_file, map_file
from murmur.protocol.wire import from_bf16

if TYPE_CHECKING:
    pass

Array = np.ndarray[Any, Any]


@dataclass(frozen=True, kw_only=True)
class Reply:
    """The result of one client, or of all together, for a strategy.

    update: returns trained minus version for a tensor's name. weight: Flower's num-examples.
    """

    client: str
    weight: float
    metrics: Totals
    update: Callable[[str], Array]


def of_file(client: str, path: Path, wire: Layout, weight: float, metrics: Totals) -> Reply:
    """A plain update from a file with layout `wire`; raises BadUpdate for another layout."""
    check_file(path, wire)
    mapped = map_file(path, wire)
    narrow = {t.name for t in wire.tensors if t.dtype == "BF16"}

    def update(name: str) -> Array:
        return from_bf16(mapped[name]) if name in narrow else mapped[name]

    return Reply(client=client, weight=weight, metrics=metrics, update=update)


def of_all(mean: Mapping[str, Array], metrics: Totals) -> Reply:
    """A cohort's mean as one update. Its weight is the number of training examples, if known."""
    weight = metrics.get(TRAIN_LOSS, (0.0, 0.0))[1] or 1.0
    return Reply(client="", weight=weight, metrics=metrics, update=lambda name: mean[name])


def widened(array: Array, dtype: str) -> Array:
    """A copy of a tensor in the dtype that strategies use."""
    return np.asarray(from_bf16(array)) if dtype == "BF16" else array.astype(wide_dtype(dtype))


def wide_dtype(dtype: str) -> np.dtype[Any]:
    """The dtype for strategies: float32, float64 for F64, or int64."""
    return np.dtype(np.float64 if dtype == "F64" else np.float32 if dtype in FLOATS else np.int64)
