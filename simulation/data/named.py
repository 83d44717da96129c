"""Loads a data set by its name, and divides it among clients. Its test set can be a simulation's central test."""

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from murmur.engine.data.partitioning import Array, Partition, by_group
from murmur.protocol.errors import OperatorError

from ..federation import Federation, numbered_client_names
from .accuracy import accuracy
from .arrays import (
    Model,
    as_classes,
    check_test_share,
    from_arrays,
    model_factory,
    new_data_set_warner,
    to_client_names,
    to_tensor,
)
from .catalog import CATALOG, Source, encode_characters
from .huggingface import from_huggingface, read_columns, read_inputs, require_columns
from .pixels import to_inputs
from .splits import is_arrays_file, load_splits

log = logging.getLogger(__name__)

Transform = Callable[[Tensor], Tensor]
ROWS_PER_READ = 100_000  # of the clients' column, whose texts would take gigabytes as one array


def load_data(
    name: str | Path,
    *,
    path: str | Path = "",
    subset: str = "",
    features: str = "",
    label: str = "",
    by: str = "",
    transform: Transform | None = None,
) -> NamedData:
    """Load a data set for classification. Hugging Face's `datasets` downloads it once, and never runs its code.

    Whole numbers with two or more axes for each example are images. They get their channels first, and are divided by
    65,535 if their type is uint16, and otherwise by 255. A palette becomes RGB. Store counts as floats, so that they
    are not scaled.

    Floats, tables and flattened images are not scaled. If float images have up to four channels on their last axis,
    that axis is moved to the front.

    Args:
        name: "mnist", "fashion_mnist", "cifar10", "cifar100", "femnist" or "shakespeare"; an "owner/name" on the
            Hugging Face Hub; a folder of data files; or an .npz file with x_train and y_train, and perhaps x_test and
            y_test.
        path: A local copy of the named data set, as such a folder or file. Nothing is downloaded.
        subset: The subset of a data set that has several.
        features: The column of inputs, if it is not "image" or that of the short name.
        label: The column of classes, if it is not "label" or that of the short name.
        by: The column that names each row's client, if it is not that of the short name.
        transform: Changes a tensor of inputs, for example to normalize it. Images are (N, C, H, W), from 0 to 1.

    Raises:
        OperatorError: If the data set can't be loaded, or lacks a column.
    """
    source = CATALOG.get(str(name)) or Source(location=str(name))
    source = replace(
        source,
        location=str(path or source.location),
        features=features or source.features,
        label=label or source.label,
        clients=by or source.clients,
    )
    if is_arrays_file(source) and (subset or features or label):
        raise OperatorError(
            "an .npz file has no subsets or columns: pass other arrays than x_train and y_train to from_arrays"
        )

    splits = load_splits(source, subset)
    if "train" not in splits:
        raise OperatorError(f"{name} has the splits {', '.join(splits)}, but none is 'train': use from_huggingface")
    try:
        require_columns(splits["train"], (source.features, source.label, source.clients or source.label))
    except OperatorError as error:
        raise OperatorError(f"{name}: {error.detail}. Name the columns with features=, label= and by=") from None
    return NamedData(str(name), source, splits, transform)


class NamedData:
    """A data set from `load_data`. Columns are read when they are first needed, and only once."""

    def __init__(self, name: str, source: Source, splits: Mapping[str, Any], transform: Transform | None) -> None:
        self.name = name
        self._source = source
        self._splits = splits
        self._transform = transform
        self._warn = new_data_set_warner()

    def __len__(self) -> int:
        """Return the number of training examples."""
        return len(self._splits["train"])

    @cached_property
    def labels(self) -> Tensor:
        """The class of each training example, from which `partitioning` creates clients."""
        return self._read_labels("train")

    def clients(self, model: Model, by: Partition | None = None, *, test: float = 0.0, seed: int = 0) -> Federation:
        """Divide the training data among clients, for `simulate`. They use cross entropy, and measure the accuracy.

        Args:
            model: The module that all clients train, or a function that creates it.
            by: A `Partition` from `partitioning`; by default, the data's natural clients, such as writers. Each
                value of their column is a client, so "north" and "North" are two.
            test: The share of each client's examples for its own test data, selected by `seed`. Of a text's windows,
                it is the last ones, without those that overlap with the training data.

        Raises:
            OperatorError: If `by` is missing for data without natural clients, or the test data would overlap.
        """
        check_test_share(test)
        if by is None:
            return self._natural_clients(model, test, seed)
        if test and self._source.window:
            raise OperatorError(f"the rows of {self.name} overlap, so random test rows would too: leave out by or test")
        return from_arrays(self._inputs, self.labels, model, by, test=test, seed=seed)

    def test_task(self, model: Model) -> CentralData:
        """Return a task with the data set's test split, for `CentralTest(task=...)`.

        Raises:
            OperatorError: If there is no such split.
        """
        if "test" not in self._splits:
            raise OperatorError(
                f"{self.name} has no test set: give its clients test data with clients(model, test=0.1), and hold out "
                "some of them with CentralTest(clients=...)"
            )
        return CentralData(self._test_rows, model_factory(model))

    @cached_property
    def _inputs(self) -> Tensor:
        return self._read_inputs("train")

    @cached_property
    def _test_rows(self) -> TensorDataset:
        return TensorDataset(self._read_inputs("test"), self._read_labels("test"))

    def _read_inputs(self, split: str) -> Tensor:
        return self._to_inputs(read_inputs(self._splits[split], self._source.features))

    def _read_labels(self, split: str) -> Tensor:
        [values] = read_columns(self._splits[split], (self._source.label,)).values()
        return self._to_labels(values)

    def _to_inputs(self, values: Array) -> Tensor:
        if self._source.window:
            inputs = encode_characters(values)
        elif values.dtype.kind in "biuf":
            inputs = to_inputs(values, self._warn)
        else:
            fault = "text" if values.dtype.kind in "US" else "rows of different shapes, or without a value"
            raise OperatorError(
                f"column {self._source.features!r} has {fault}: correct the data, or use from_huggingface with a "
                "transform"
            )
        return self._transform(inputs) if self._transform else inputs

    def _to_labels(self, values: Array) -> Tensor:
        if self._source.window:
            return encode_characters(values)[:, 0]
        if values.dtype.kind not in "biu" or (values < 0).any():  # the Hub's test sets without labels have -1
            raise OperatorError(f"column {self._source.label!r} has no class numbers from 0: use from_huggingface")
        if values.ndim == 2 and values.shape[1] > 1:
            raise OperatorError(f"column {self._source.label!r} has several numbers in a row: store one class number")
        return to_tensor(as_classes(values.astype(np.int64)))

    def _natural_clients(self, model: Model, test: float, seed: int) -> Federation:
        """Return a client for each value of the clients' column. Its rows are read when it first needs them."""
        source = self._source
        if not source.clients:
            raise OperatorError(
                f"{self.name} has no natural clients: pass a partition, such as by=dirichlet(data.labels, 100, 0.3)"
            )

        train = self._splits["train"]
        datasets: dict[str, Any] = {}
        for client, rows in self._rows_by_client.items():
            if source.window:
                parts = _split_windows(rows, test, source.window)
                datasets[client] = {split: train.select(part) for split, part in parts.items() if len(part)}
            else:
                datasets[client] = train.select(rows)

        return from_huggingface(
            datasets,
            model,
            features=source.features,
            label=source.label,
            transform=self._to_inputs,
            label_transform=self._to_labels,
            test=0.0 if source.window else test,
            seed=seed,
        )

    @cached_property
    def _rows_by_client(self) -> dict[str, Array]:
        column = self._source.clients
        numbers_by_value: dict[Any, int] = {}
        client_numbers: list[int] = []
        for batch in self._splits["train"].select_columns([column]).iter(ROWS_PER_READ):
            client_numbers += [numbers_by_value.setdefault(value, len(numbers_by_value)) for value in batch[column]]
        if None in numbers_by_value:
            raise OperatorError(f"column {column!r} has rows without a value, which belong to no client")

        try:
            names = to_client_names(numbers_by_value)
        except OperatorError as error:
            log.warning(f"the clients are numbered in the order of their first rows: {error.detail}")
            names = numbered_client_names(len(numbers_by_value))
        return dict(zip(names, by_group(client_numbers).parts, strict=True))


@dataclass
class CentralData:
    """A task that has only test data."""

    rows: TensorDataset
    model: Callable[[], nn.Module]
    criterion = staticmethod(nn.functional.cross_entropy)
    metrics = staticmethod(accuracy)

    def data(self, split: str) -> TensorDataset | None:
        return self.rows if split == "test" else None


def _split_windows(rows: Array, test: float, window: int) -> dict[str, Array]:
    """Return a client's first rows for training and its last ones for testing, with a gap between them as in LEAF."""
    train_count = max(1, len(rows) - round(test * len(rows)))
    return {"train": rows[:train_count], "test": rows[train_count + window - 1 :]}
