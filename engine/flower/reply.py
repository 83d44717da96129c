"""Converts a Flower app's reply to an update, its weight and its metrics."""

import math
import re
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from murmur.protocol.errors import OperatorError
from murmur.protocol.tensors import Layout

from ..task.job import Job

if TYPE_CHECKING:
    from flwr.app import Array, Message
    from torch import Tensor

Totals = dict[str, tuple[float, float]]  # the sum and the count of each metric, by name


def read_metrics(reply: Message, kind: str, weight_key: str) -> tuple[int, Totals]:
    """Return the number of examples in a reply to "train" or "evaluate", and its metrics.

    The app reports means, which become sums here, so that they can be added over sites. Lists are ignored, and a reply
    with no examples has no metrics. A mean that is not finite, such as the AUC of one class, gets the count 0.

    Raises:
        OperatorError: The reply does not have exactly one MetricRecord with a whole number of examples.
    """
    records = [*reply.content.metric_records.values()]
    if len(records) != 1 or weight_key not in records[0]:
        raise OperatorError(f"the app must answer {kind} with one MetricRecord that has {weight_key!r}")

    examples: Any = records[0][weight_key]
    if isinstance(examples, list) or not math.isfinite(examples) or examples < 0 or examples != int(examples):
        raise OperatorError(
            f"the app answered {kind} with {weight_key} = {examples}: a whole number of examples is needed"
        )
    if not examples:
        return 0, {}

    numbers = {name: value for name, value in records[0].items() if not isinstance(value, list)}
    means = {name: value for name, value in numbers.items() if name != weight_key}
    totals = {_metric_name(name): _sum_and_count(mean, examples) for name, mean in means.items()}
    return int(examples), totals


def _sum_and_count(mean: float, examples: float) -> tuple[float, float]:
    return (float(mean) * examples, float(examples)) if math.isfinite(mean) else (0.0, 0.0)


def read_query_answer(reply: Message) -> Totals:
    """Return the numbers in the answer to a query, each with a count of 1. A list becomes "ages.0", "ages.1", ….

    Raises:
        OperatorError: The answer has no numbers, or has records that cannot be summed over sites.
    """
    content = reply.content
    if other_records := [*content.array_records, *content.config_records]:
        kind = "arrays" if content.array_records else "text or settings"
        raise OperatorError(
            f"the app answers a query with {kind} ({other_records[0]!r}), which belong to this site alone. Only "
            "numbers in a MetricRecord can be added up over the sites"
        )

    totals: Totals = {}
    for record in content.metric_records.values():
        for name, value in record.items():
            if isinstance(value, list):
                for position, number in enumerate(value):
                    totals[_metric_name(f"{name}.{position}")] = (float(number), 1.0)
            else:
                totals[_metric_name(name)] = (float(value), 1.0)

    if not totals:
        raise OperatorError("the app answers a query with nothing: a MetricRecord with numbers is needed")
    return totals


def _metric_name(name: str) -> str:
    """Return the name in the form that recipes allow for metrics: lowercase letters, digits, '.', '-' and '_'."""
    cleaned = re.sub(r"[^a-z0-9_.-]+", "-", name.lower())
    return cleaned.lstrip("._-")[:64] or "metric"


def rename_metrics(metrics: Totals, names: Mapping[str, str]) -> Totals:
    """Return only the metrics listed in `names`, under Murmur's names. `names` maps Murmur's name to the app's."""
    return {
        murmur_name: metrics[_metric_name(app_name)]
        for murmur_name, app_name in names.items()
        if _metric_name(app_name) in metrics
    }


def write_arrays(reply: Message, job: Job, layout: Layout) -> None:
    """Write the reply's arrays minus the version's as the job's update."""
    from ..model.files import write_update

    write_update(LazyTensors(arrays_of(reply, layout)), job.model, job.update)


def arrays_of(reply: Message, layout: Layout) -> dict[str, Array]:
    """Return the trained arrays in a reply, without the prefix "module." that DistributedDataParallel adds.

    Raises:
        OperatorError: The reply does not have exactly one ArrayRecord with the model's names and shapes.
    """
    records = [*reply.content.array_records.values()]
    if len(records) != 1:
        raise OperatorError(f"the app must answer train with one ArrayRecord, and not with {len(records)}")

    arrays = dict(records[0])
    model_names = {tensor.name for tensor in layout.tensors}
    if arrays.keys() != model_names:
        arrays = {name.removeprefix("module."): array for name, array in arrays.items()}
    if differing := sorted(arrays.keys() ^ model_names):
        raise OperatorError(
            f"the app's arrays are not the model's: {differing[0]!r} is in one of them only. Return arrays under "
            "the names that they arrived with"
        )

    for tensor in layout.tensors:
        shape = arrays[tensor.name].shape
        if tuple(shape) != tensor.shape:
            raise OperatorError(f"the app returned {tensor.name!r} as {[*shape]}, but received it as {[*tensor.shape]}")
    return arrays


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
