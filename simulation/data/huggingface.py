"""Clients from data sets of Hugging Face `datasets` and `flwr-datasets`, detected by their methods.

Neither package is imported here, so neither has to be installed.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, cast

import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset

from murmur.engine.data.partitioning import Array, Partition, by_group
from murmur.protocol.errors import OperatorError

from ..federation import Federation, numbered_client_names, with_fedavg_by_default
from .arrays import (
    Loss,
    Metrics,
    Model,
    Warn,
    check_test_share,
    client_names,
    model_factory,
    new_data_set_warner,
    split_train_test,
    to_client_names,
    to_tensor,
    with_default_loss,
)


def from_huggingface(
    source: Any,
    model: Model,
    *,
    features: str | Sequence[str],
    label: str,
    transform: Callable[[Array], Any] | None = None,
    label_transform: Callable[[Array], Any] | None = None,
    loss: Loss | None = None,
    metrics: Metrics | None = None,
    by: str | Partition | None = None,
    split: str = "train",
    test: float = 0.0,
    seed: int = 0,
) -> Federation:
    """Create clients with data from Hugging Face, for `simulate`. A client's columns are read when first needed.

    Args:
        source: A `datasets.Dataset` with `by`; a mapping of clients' names to data sets, or to dicts of them with
            "train" and perhaps "test", or a sequence of either; a partitioner of flwr-datasets, or its
            `FederatedDataset`, from which `split` is used.
        model: The module that all clients train, or a function that creates it.
        features: The model's input column, or several columns of numbers, combined to float32 (N, F).
        label: The column of targets: class numbers, or float32 numbers.
        transform: Converts the features' array (N, …) to a tensor or an array. By default, images, which are bytes,
            become float32 in 0 .. 1, other integers int64 (tokens), the rest float32.
        label_transform: Converts the targets' array likewise, for example from text to class numbers.
        loss: The SUM over the batch; by default cross entropy, with the metric "accuracy".
        metrics: Function of (output, target) that returns {name: (sum, count)}.
        by: A column with one value per client (writer, hospital), or a `Partition` from `partitioning`.
        test: The share of each client's examples for testing, selected by `seed`.

    Raises:
        OperatorError: For an invalid source, and for invalid columns when a client is first used.
    """
    check_test_share(test)
    feature_columns = (features,) if isinstance(features, str) else tuple(features)
    loss, metrics = with_default_loss(loss, metrics)
    make_task = partial(
        _Columns,
        features=feature_columns,
        label=label,
        model=model_factory(model),
        loss=loss,
        metrics=metrics,
        transform=transform,
        label_transform=label_transform,
        test=test,
        seed=seed,
        warn=new_data_set_warner(),
    )
    tasks: dict[str, Callable[[], Any]] = {
        name: partial(make_task, name=name, load=load) for name, load in _client_loaders(source, by, split).items()
    }
    return with_fedavg_by_default(Federation(tasks))


def _client_loaders(source: Any, by: str | Partition | None, split: str) -> dict[str, Callable[[], Any]]:
    """Return, by client name, a function that loads the client's data set.

    The source is one data set, which `by` divides; or a mapping or sequence with one entry per client; or an object of
    flwr-datasets, from which `split` is used.
    """
    if _is_dataset(source):
        return _divide_dataset(source, by)
    if by is not None:
        raise OperatorError("by divides one data set, and this source is divided already: leave it out")

    if isinstance(source, Mapping):
        datasets = cast(Mapping[str, Any], source)
        if datasets.keys() <= {"train", "test", "validation"}:
            raise OperatorError('this is one data set in splits: give source["train"], and by= to divide it')
        return {
            name: partial(datasets.__getitem__, key)
            for name, key in zip(to_client_names(datasets), datasets, strict=True)
        }

    if hasattr(source, "load_partition"):
        return _flower_loaders(source, split)

    if not (hasattr(source, "__len__") and hasattr(source, "__getitem__")):
        raise OperatorError(
            f"a {type(source).__name__} is not a data set, a partitioner, or a mapping or sequence of data "
            "sets; load a streamed data set first"
        )
    return {name: partial(source.__getitem__, number) for number, name in enumerate(numbered_client_names(len(source)))}


def _flower_loaders(source: Any, split: str) -> dict[str, Callable[[], Any]]:
    """Return each client's loader from a partitioner of flwr-datasets, or from a split of its `FederatedDataset`."""
    load = source.load_partition
    partitioner = source
    partitioners_by_split = getattr(source, "partitioners", None)  # only a FederatedDataset has them
    if partitioners_by_split is not None:
        if split not in partitioners_by_split:
            splits = ", ".join(partitioners_by_split) or "no split"
            raise OperatorError(f"the data set is divided in {splits}, not in {split!r}")
        load = partial(load, split=split)
        partitioner = partitioners_by_split[split]

    # Clients are named after the values of the column that divides the data, if there is one.
    count = int(partitioner.num_partitions)
    natural_ids = getattr(partitioner, "partition_id_to_natural_id", None)
    names = (
        to_client_names([natural_ids[number] for number in range(count)])
        if natural_ids
        else numbered_client_names(count)
    )
    return {name: partial(load, number) for number, name in enumerate(names)}


def _divide_dataset(dataset: Any, by: str | Partition | None) -> dict[str, Callable[[], Any]]:
    """Return each client's loader for its rows of one data set, which is divided by a column or a partition."""
    if by is None:
        raise OperatorError("one data set is one client: give by, a column with the clients or a Partition")
    if isinstance(by, str):
        column = read_columns(dataset, (by,))[by]
        if column.dtype == object and any(value is None for value in column):
            raise OperatorError(f"column {by!r} has rows without a value, which belong to no client: filter them out")
        by = by_group(column)
    return {name: partial(dataset.select, rows) for name, rows in zip(client_names(by), by.parts, strict=True)}


@dataclass(kw_only=True)
class _Columns:
    """A task with one client's columns, which are read when one of its splits is first used."""

    name: str
    load: Callable[[], Any]
    features: tuple[str, ...]
    label: str
    model: Callable[[], nn.Module]
    loss: Loss
    metrics: Any
    transform: Callable[[Array], Any] | None
    label_transform: Callable[[Array], Any] | None
    test: float
    seed: int
    warn: Warn

    def data(self, split: str) -> TensorDataset | None:
        return self._splits.get(split)

    @cached_property
    def _splits(self) -> dict[str, TensorDataset]:
        """The client's data by split: the source's own splits, or else its rows divided by the share `test`."""
        try:
            loaded = self.load()
            if isinstance(loaded, Mapping):
                return self._convert_splits(cast(Mapping[str, Any], loaded))
            if not _is_dataset(loaded):
                raise OperatorError(f"a {type(loaded).__name__} is not a data set")
            all_rows = self._to_tensors(loaded)
        except OperatorError as error:
            raise OperatorError(f"{self.name}: {error}") from None

        train_rows, test_rows = split_train_test(len(all_rows), self.test, self.seed)
        if not len(test_rows):
            return {"train": all_rows}
        return {"train": TensorDataset(*all_rows[train_rows]), "test": TensorDataset(*all_rows[test_rows])}

    def _convert_splits(self, splits: Mapping[str, Any]) -> dict[str, TensorDataset]:
        if "train" not in splits:
            raise OperatorError(f"its splits are {', '.join(splits)}: one has to be 'train'")
        if self.test and "test" in splits:
            raise OperatorError("it has a split 'test' already: leave test= out")
        return {split: self._to_tensors(splits[split]) for split in ("train", "validation", "test") if split in splits}

    def _to_tensors(self, dataset: Any) -> TensorDataset:
        """Read the feature and label columns into (inputs, targets), or raise OperatorError if they are unusable."""
        inputs_by_name = {name: read_inputs(dataset, name) for name in self.features}
        columns = inputs_by_name | read_columns(dataset, (self.label,))
        for name, values in columns.items():
            is_numeric = values.dtype.kind in "biuf"
            is_transformed = self.label_transform if name == self.label else self.transform
            if not is_numeric and not is_transformed:
                raise OperatorError(f"column {name!r} {_why_not_numeric(values)}")

        feature_columns = [columns[name] for name in self.features]
        features = feature_columns[0] if len(feature_columns) == 1 else np.stack(feature_columns, 1).astype(np.float32)
        inputs = torch.as_tensor(self.transform(features)) if self.transform else to_tensor(features, self.warn)

        labels = np.array(columns[self.label])
        targets = torch.as_tensor(self.label_transform(labels) if self.label_transform else labels)
        if len(inputs) != len(targets):
            raise OperatorError(f"transform made {len(inputs)} inputs of {len(targets)} rows")
        if targets.is_floating_point() and not targets.isfinite().all():
            raise OperatorError(f"column {self.label!r} has rows without a value: filter them out")
        return TensorDataset(inputs, targets.float() if targets.is_floating_point() else targets.long())


def require_columns(dataset: Any, names: tuple[str, ...]) -> None:
    """Raise OperatorError if the data set lacks one of these columns."""
    if missing := [name for name in names if name not in dataset.column_names]:
        raise OperatorError(f"there is no column {missing[0]!r}; there are {', '.join(dataset.column_names)}")


def read_columns(dataset: Any, names: tuple[str, ...]) -> dict[str, Array]:
    """Return all rows of these columns, or raise OperatorError if one is missing."""
    require_columns(dataset, names)
    rows = dataset.select_columns(list(dict.fromkeys(names))).with_format("numpy")[:]
    return {name: np.asarray(rows[name]) for name in names}


def read_inputs(dataset: Any, name: str) -> Array:
    """Return a column of inputs. Pictures with a palette have their colours; as targets, they keep their indices."""
    feature: Any = getattr(dataset, "features", {}).get(name)
    if type(feature).__name__ != "Image" or not feature.decode or not len(dataset):
        return read_columns(dataset, (name,))[name]

    pictures = dataset.select_columns([name]).with_format(None)[:][name]
    return _stack([_pixels(picture) for picture in pictures])


def _pixels(picture: Any) -> Array:
    """Return the gray values or colours of a picture from Pillow, which otherwise gives the indices of a palette."""
    if picture is not None and picture.mode in ("P", "PA", "CMYK", "YCbCr"):
        picture = picture.convert("RGB")
    return np.asarray(picture)


def _stack(pictures: list[Array]) -> Array:
    """Return the pictures as one array, which holds them as objects if their shapes or types differ."""
    if len({(picture.shape, picture.dtype) for picture in pictures}) == 1:
        return np.stack(pictures)
    return np.fromiter(pictures, object, len(pictures))


def _why_not_numeric(values: Array) -> str:
    if values.dtype.kind in "US":
        return "holds text: make numbers of it first, as class_encode_column or a tokenizer does, or by transform"
    return "has rows of different shapes, or without a value: pad, crop or filter them first, or by transform"


def _is_dataset(value: Any) -> bool:
    return not isinstance(value, Mapping) and hasattr(value, "column_names") and hasattr(value, "select_columns")
