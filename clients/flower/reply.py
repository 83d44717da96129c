"""Converts a Flower app's reply to an update, its weight and its metrics."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from murmur.protocol.errors import OperatorError
from murmur.protocol.tensors import Layout

from ..job import Job

if TYPE_CHECKING:
    from flwr.app import Array, Message
    from torch import Tensor

WEIGHT = "num-examples"  # Flower's name of the weight


def measured(reply: Message, kind: str) -> tuple[int, dict[str, tuple[float, float]]]:
    """The number of examples in a reply, and its metrics as (sum, count); ignores lists."""
    records = [*reply.content.metric_records.values()]
    if len(records) != 1 or WEIGHT not in records[0]:
        raise OperatorError(f"the app must answer {kind} with one MetricRecord that has {WEIGHT!r}")
    given: Any = records[0][WEIGHT]
    if isinstance(given, list) or not math.isfinite(given) or given < 0 or given != int(given):
        raise OperatorError(f"the app answered {kind} with {WEIGHT} = {given}: a whole number of examples is needed")
    values = {name: value for name, value in records[0].items() if name != WEIGHT and not isinstance(value, list)}
    return int(given), {_named(name): (float(value) * given, float(given)) for name, value in values.items() if given}


def answered(reply: Message) -> dict[str, tuple[float, float]]:
    """The numbers in the answer to a query as (number, 1); lists are numbered: "ages.0", "ages.1".

    Raises OperatorError for answers that cannot be summed over sites.
    """
    content = reply.content
    if single := [*content.array_records, *content.config_records]:
        kind = "arrays" if content.array_records else "text or settings"
        raise OperatorError(
            f"the app answers a query with {kind} ({single[0]!r}), which belong to this site alone. Only numbers in a "
            "MetricRecord can be added up over the sites"
        )
    found: dict[str, tuple[float, float]] = {}
    for name, value in (pair for record in content.metric_records.values() for pair in record.items()):
        numbered = {f"{name}.{n}": one for n, one in enumerate(value)} if isinstance(value, list) else {name: value}
        found |= {_named(key): (float(one), 1.0) for key, one in numbered.items()}
    if not found:
        raise OperatorError("the app answers a query with nothing: a MetricRecord with numbers is needed")
    return found


def _named(name: str) -> str:
    """The name in the form that recipes allow for metrics: lowercase letters, digits, '.', '-' and '_'."""
    return re.sub(r"[^a-z0-9_.-]+", "-", name.lower()).lstrip("._-")[:64] or "metric"


def renamed(found: Mapping[str, tuple[float, float]], names: Mapping[str, str]) -> dict[str, tuple[float, float]]:
    """The metrics with known names, renamed to Murmur's."""
    return {ours: found[_named(theirs)] for ours, theirs in names.items() if _named(theirs) in found}


def write_arrays(reply: Message, job: Job, layout: Layout) -> None:
    """Write the reply's arrays minus the version's as the job's update."""
    from ..engine.state import write_update

    write_update(LazyTensors(arrays_of(reply, layout)), job.model, job.update)


def arrays_of(reply: Message, layout: Layout) -> dict[str, Array]:
    """The trained arrays, which must be exactly those of the model; removes DDP's prefix."""
    records = [*reply.content.array_records.values()]
    if len(records) != 1:
        raise OperatorError(f"the app must answer train with one ArrayRecord, and not with {len(records)}")
    found = dict(records[0])
    wanted = {t.name for t in layout.tensors}
    if found.keys() != wanted:
        found = {name.removeprefix("module."): array for name, array in found.items()}
    if differing := sorted(found.keys() ^ wanted):
        raise OperatorError(
            f"the app's arrays are not the model's: {differing[0]!r} is in one of them only. Return arrays under "
            "the names that they arrived with"
        )
    for t in layout.tensors:
        if tuple(found[t.name].shape) != t.shape:
            raise OperatorError(
                f"the app returned {t.name!r} as {[*found[t.name].shape]}, but received it as {[*t.shape]}"
            )
    return found


class LazyTensors(Mapping[str, "Tensor"]):
    """Arrays converted to tensors on access, so that only one additional copy is in memory."""

    def __init__(self, arrays: Mapping[str, Array]) -> None:
        self._arrays = arrays

    def __getitem__(self, name: str) -> Tensor:
        import torch

        return torch.from_numpy(self._arrays[name].numpy())

    def __iter__(self) -> Iterator[str]:
        return iter(self._arrays)

    def __len__(self) -> int:
        return len(self._arrays)
