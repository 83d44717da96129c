"""Finds what reading examples for an evaluation or a trial pass can change in a site's data sets."""

from numbers import Number
from typing import Any

from torch.utils.data import Dataset

from ..compute.snapshot import Snapshot, generators_in, mutable_parts, within_limit
from .sources import Stream, as_tensors
from .stream_reader import is_stateful

MAX_VALUES = 1_000_000  # in the tensors and arrays that are saved; larger ones are taken for the data itself


def data_parts(split: str, dataset: Dataset[Any] | None) -> list[Any]:
    """Return what reading can change in the training data, such as a counter or a vocabulary.

    Of held-out data, return only the random generators. What it shares with the training data is among those parts.
    """
    if dataset is None or as_tensors(dataset) is not None or isinstance(dataset, list | tuple):
        return []
    source = dataset.source if isinstance(dataset, Stream) else dataset
    if split == "train" and not is_stateful(source):  # otherwise the stream's reader restores it
        return within_limit(mutable_parts([source]), MAX_VALUES)
    return generators_in(dataset)


class DataState:
    """The state of some `data_parts`."""

    def __init__(self, parts: list[Any]) -> None:
        self._snapshot = Snapshot(parts)
        self._attributes = [(vars(part), dict(vars(part))) for part in parts if isinstance(part, Dataset)]

    def restore(self) -> None:
        """Restore the parts, except that a data set keeps what it has loaded on first use."""
        loaded = [(attributes, _loaded_since(earlier, attributes)) for attributes, earlier in self._attributes]
        self._snapshot.restore()
        for attributes, values in loaded:
            attributes.update(values)


def _loaded_since(earlier: dict[str, Any], attributes: dict[str, Any]) -> dict[str, Any]:
    """Return the attributes that were missing or None, and now hold something like an array or an open file."""
    return {
        name: value for name, value in attributes.items() if earlier.get(name) is None and not isinstance(value, Number)
    }
