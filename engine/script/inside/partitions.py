"""Divides a script's training rows unevenly, by their labels, their features or their number."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from torch.utils.data import Subset, TensorDataset

from murmur.protocol.errors import OperatorError
from murmur.protocol.partitions import Partitioning

from ...compute.devices import CPU
from ...compute.randomness import seeded
from ...data import partitioning
from ...data.partitioning import Array, Partition, as_array
from .training_data import is_table

SMALLEST = 10  # rows of a site, as in Li et al. 2022, arXiv:2102.02079. Masks need five.
LABEL_NAMES = ("targets", "labels", "label", "target", "y")
MAX_CLASSES = 10_000
_NO_CLASSES = (
    "this partition needs one class for each training example, as its second value or as `label`: use "
    "--partition feature or quantity"
)


def partition_of(parts: Sequence[Any], drawn: Array, sites: int, how: Partitioning) -> Partition:
    """Return each site's places among the `drawn` rows. `parts` is one data set, or tensors with equally many rows."""
    smallest = max(1, min(SMALLEST, len(drawn) // sites))
    if how.method == "quantity":
        return partitioning.quantity(len(drawn), sites, how.number, smallest=smallest)

    with seeded(0, CPU):  # an example may have a random augmentation
        if how.method == "feature":
            return partitioning.by_feature(_features(parts)[drawn], sites, how.number)
        labels = _classes(parts)[drawn]
    if how.method == "shards":
        return partitioning.shards(labels, sites, int(how.number))
    return partitioning.dirichlet(labels, sites, how.number, smallest=smallest)


def _features(parts: Sequence[Any]) -> Array:
    first = parts[0]
    if is_table(first) or type(first) is TensorDataset:
        return as_array(first if is_table(first) else first.tensors[0])
    return np.stack([as_array(_values_of(first[row])[0]) for row in range(len(first))])


def _classes(parts: Sequence[Any]) -> Array:
    try:
        labels = as_array(_labels(parts))
    except ValueError:  # they differ in length, as tokens do
        raise OperatorError(_NO_CLASSES).without_data() from None
    if labels.ndim == 2 and (labels.shape[1] == 1 or (labels.sum(1) == 1).all()):  # a column, or one-hot
        labels = labels[:, 0] if labels.shape[1] == 1 else labels.argmax(1)
    is_whole = labels.dtype.kind != "f" or bool((labels == labels.round()).all())
    if labels.ndim != 1 or labels.dtype == object or not is_whole or len(np.unique(labels)) > MAX_CLASSES:
        raise OperatorError(_NO_CLASSES).without_data()
    return labels


def _labels(parts: Sequence[Any]) -> Any:
    """Return them without reading the examples, if the data has them in one place."""
    dataset = parts[0]
    if len(parts) > 1:
        return parts[1]
    if type(dataset) is TensorDataset and len(dataset.tensors) > 1:
        return dataset.tensors[1]
    if type(dataset) is Subset:
        return as_array(_labels([dataset.dataset]))[[*dataset.indices]]
    for name in LABEL_NAMES:
        if name in getattr(dataset, "column_names", ()):  # of Hugging Face
            return [*dataset[name]]
        values: Any = getattr(dataset, name, ())
        if (is_table(values) or isinstance(values, list)) and len(values) == len(dataset):
            return values
    return [_label_of(dataset[row]) for row in range(len(dataset))]


def _label_of(example: Any) -> Array:
    values = [example[name] for name in LABEL_NAMES if name in example] if isinstance(example, Mapping) else []
    values = values or (example[1:] if isinstance(example, tuple | list) else ())
    if not values or as_array(values[0]).squeeze().ndim > 1:
        raise OperatorError(_NO_CLASSES).without_data()
    return as_array(values[0]).squeeze()


def _values_of(example: Any) -> Sequence[Any]:
    if isinstance(example, Mapping):
        return [*example.values()]
    return example if isinstance(example, tuple | list) else [example]
