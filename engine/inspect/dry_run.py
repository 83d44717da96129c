"""Limits a task to a few examples, for a short training that measures speed and memory."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from torch.utils.data import DataLoader, IterableDataset, Subset, TensorDataset

from ..data.loaders import LoaderRows, take_apart
from ..data.sampling_weights import sampling_weights_of
from ..shared.tasks import sharer_of
from ..task.kind import is_script
from ..task.task import load_task


class Sampled:
    """The task named by `reference` with at most `train` and `test` examples; otherwise unchanged."""

    def __init__(self, reference: str, options: Mapping[str, Any], train: int, test: int) -> None:
        self._task: Any = load_task(reference, options)
        sharer_of(self._task)  # it would not recognize this wrapper
        self._limits = {"train": train, "test": test, "validation": test}
        self.contract = None  # already checked
        self.final_split = None  # the check measures the time of a usual round
        if is_script(self._task):
            self._task.limit_examples(train)

    def __getattr__(self, name: str) -> Any:
        """Forward to the task, and shorten its `examples` and `labels` to match the shortened data."""
        attribute = getattr(self._task, name)
        if name == "examples":
            return lambda split: min(attribute(split), self._limits[split])
        if name == "labels":
            return lambda split: _map_datasets(attribute(split), lambda labels: labels[: self._limits[split]])
        if name == "sampling_weights" and sampling_weights_of(self._task):
            return self._equal_weights
        return attribute

    def _equal_weights(self, split: str) -> Any:
        """Replace the task's weights, which were already checked, because the first ones may all be zero."""
        weights = self._task.sampling_weights(split=split)
        if weights is None:
            return None
        return _map_datasets(weights, lambda values: [1.0] * min(len(values), self._limits[split]))

    def model(self) -> Any:
        return self._task.model()

    def data(self, split: str) -> Any:
        return _map_datasets(self._task.data(split), lambda dataset: self._shorten(dataset, self._limits[split]))

    @staticmethod
    def _shorten(dataset: Any, limit: int) -> Any:
        """Return the first `limit` examples of a data set that has a length."""
        if isinstance(dataset, DataLoader):
            examples = take_apart(dataset, "train")[0] if dataset.batch_sampler is not None else None
            if not isinstance(examples, LoaderRows):
                return dataset
            examples.loader_settings = replace(examples.loader_settings, weights=None)  # the first may all be zero
            return examples.part(range(min(len(examples), limit))).as_loader()
        if dataset is None or isinstance(dataset, IterableDataset) or not hasattr(dataset, "__len__"):
            return dataset  # the engine reports errors

        rows: Any = dataset
        if len(rows) <= limit:
            return rows
        if type(rows) is TensorDataset:
            return TensorDataset(*(tensor[:limit] for tensor in rows.tensors))
        return rows[:limit] if isinstance(rows, list) else First(rows, range(limit))


class First(Subset[Any]):
    """The first examples of a data set, with its other attributes, which custom training loops may use."""

    def __getattr__(self, name: str) -> Any:
        if name == "dataset":  # not set while copying or unpickling
            raise AttributeError(name)
        return getattr(self.dataset, name)


def _map_datasets(datasets: Any, change: Callable[[Any], Any]) -> Any:
    """Apply a function to one data set, or to each in a dict."""
    return (
        {name: change(dataset) for name, dataset in datasets.items()}
        if isinstance(datasets, Mapping)
        else change(datasets)
    )
