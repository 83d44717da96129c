"""Clients from data sets of Hugging Face `datasets` and `flwr-datasets`, detected by their methods.

Neither package is imported here, so neither has to be installed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, cast

import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset

from murmur.protocol.errors import OperatorError

from ..federation import Federation, numbered
from ..partitioning import Array, Partition, by_group
from .arrays import Loss, Metrics, Model, check_share, held_out, maker, named, names_of, plain, usual


def from_huggingface(
    source: Any,
    model: Model,
    *,
    features: str | Sequence[str],
    label: str,
    transform: Callable[[Array], Any] | None = None,
    loss: Loss | None = None,
    metrics: Metrics | None = None,
    by: str | Partition | None = None,
    split: str = "train",
    test: float = 0.0,
    seed: int = 0,
) -> Federation:
    """Clients with data from Hugging Face, for `simulate`. A client's columns are read when they are first needed.

    Args:
        source: A `datasets.Dataset` with `by`; a mapping of clients' names to data sets, or to dicts of them with
            "train" and perhaps "test", or a sequence of either; a partitioner of flwr-datasets, or its
            `FederatedDataset`, from which `split` is used.
        model: The module that all clients train, or a function that creates it.
        features: The model's input column, or several columns of numbers, combined to float32 (N, F).
        label: The column of targets: class numbers, or float32 numbers.
        transform: Converts the features' array (N, …) to a tensor or an array. By default, images, which are bytes,
            become float32 in 0 .. 1, other integers int64 (tokens), the rest float32.
        loss: The SUM over the batch; by default cross entropy, with the metric "accuracy".
        metrics: Function of (output, target) that returns {name: (sum, count)}.
        by: A column with one value per client (writer, hospital), or a `Partition` from `partitioning`.
        test: The share of each client's examples for testing, selected by `seed`.

    Raises:
        OperatorError: For an invalid source, and for invalid columns when a client is first used.
    """
    check_share(test)
    wanted = (features,) if isinstance(features, str) else tuple(features)
    loss, metrics = usual(loss, metrics)
    common = partial(
        _Columns, features=wanted, label=label, model=maker(model), loss=loss, metrics=metrics, transform=transform,
        test=test, seed=seed,
    )  # fmt: skip
    loads = _clients(source, by, split)
    tasks: dict[str, Callable[[], Any]] = {name: partial(common, name=name, load=load) for name, load in loads}
    return Federation(tasks)


def _clients(source: Any, by: str | Partition | None, split: str) -> Iterator[tuple[str, Callable[[], Any]]]:
    """Each client's name, and a function that returns its data set."""
    if _is_dataset(source):
        yield from _divided(source, by)
        return
    if by is not None:
        raise OperatorError("by divides one data set, and this source is divided already: leave it out")
    if isinstance(source, Mapping):
        given = cast(Mapping[str, Any], source)
        if given.keys() <= {"train", "test", "validation"}:
            raise OperatorError('this is one data set in splits: give source["train"], and by= to divide it')
        yield from zip(named(given), (partial(given.__getitem__, key) for key in given), strict=True)
        return
    if not hasattr(source, "load_partition"):
        if not (hasattr(source, "__len__") and hasattr(source, "__getitem__")):
            raise OperatorError(
                f"a {type(source).__name__} is not a data set, a partitioner, or a mapping or sequence of data "
                "sets; load a streamed data set first"
            )
        yield from zip(numbered(len(source)), (partial(source.__getitem__, n) for n in range(len(source))), strict=True)
        return
    load = source.load_partition
    partitioner = source
    if (each := getattr(source, "partitioners", None)) is not None:
        if split not in each:
            raise OperatorError(f"the data set is divided in {', '.join(each) or 'no split'}, not in {split!r}")
        load = partial(load, split=split)
        partitioner = each[split]
    count = int(partitioner.num_partitions)
    ids = getattr(partitioner, "partition_id_to_natural_id", None) or {}
    names = named([ids[n] for n in range(count)]) if ids else numbered(count)
    yield from zip(names, (partial(load, n) for n in range(count)), strict=True)


def _divided(dataset: Any, by: str | Partition | None) -> Iterator[tuple[str, Callable[[], Any]]]:
    if by is None:
        raise OperatorError("one data set is one client: give by, a column with the clients or a Partition")
    if isinstance(by, str):
        column = _read(dataset, (by,))[by]
        if column.dtype == object and any(value is None for value in column):
            raise OperatorError(f"column {by!r} has rows without a value, which belong to no client: filter them out")
        by = by_group(column)
    yield from zip(names_of(by), (partial(dataset.select, part) for part in by.parts), strict=True)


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
    test: float
    seed: int

    def data(self, split: str) -> TensorDataset | None:
        return self._splits.get(split)

    @cached_property
    def _splits(self) -> dict[str, TensorDataset]:
        try:
            given = self.load()
            if isinstance(given, Mapping):
                return self._ready(cast(Mapping[str, Any], given))
            if not _is_dataset(given):
                raise OperatorError(f"a {type(given).__name__} is not a data set")
            whole = self._tensors(given)
        except OperatorError as error:
            raise OperatorError(f"{self.name}: {error}") from None
        trains, tests = held_out(len(whole), self.test, self.seed)
        if not len(tests):
            return {"train": whole}
        return {"train": TensorDataset(*whole[trains]), "test": TensorDataset(*whole[tests])}

    def _ready(self, given: Mapping[str, Any]) -> dict[str, TensorDataset]:
        if "train" not in given:
            raise OperatorError(f"its splits are {', '.join(given)}: one has to be 'train'")
        if self.test and "test" in given:
            raise OperatorError("it has a split 'test' already: leave test= out")
        return {split: self._tensors(given[split]) for split in ("train", "validation", "test") if split in given}

    def _tensors(self, dataset: Any) -> TensorDataset:
        columns = _read(dataset, (*self.features, self.label))
        for name, values in columns.items():
            if values.dtype.kind not in "biuf" and not (self.transform and name != self.label):
                raise OperatorError(f"column {name!r} {_what_is_wrong(values)}")
        parts = [columns[name] for name in self.features]
        held = parts[0] if len(parts) == 1 else np.stack(parts, 1).astype(np.float32)
        inputs = torch.as_tensor(self.transform(held)) if self.transform else plain(held)
        targets = torch.from_numpy(np.array(columns[self.label]))
        if len(inputs) != len(targets):
            raise OperatorError(f"transform made {len(inputs)} inputs of {len(targets)} rows")
        if targets.is_floating_point() and not targets.isfinite().all():
            raise OperatorError(f"column {self.label!r} has rows without a value: filter them out")
        return TensorDataset(inputs, targets.float() if targets.is_floating_point() else targets.long())


def _read(dataset: Any, names: tuple[str, ...]) -> dict[str, Array]:
    if missing := [name for name in names if name not in dataset.column_names]:
        raise OperatorError(f"there is no column {missing[0]!r}; there are {', '.join(dataset.column_names)}")
    rows = dataset.select_columns(list(dict.fromkeys(names))).with_format("numpy")[:]
    return {name: np.asarray(rows[name]) for name in names}


def _what_is_wrong(values: Array) -> str:
    if values.dtype.kind in "US":
        return "holds text: make numbers of it first, as class_encode_column or a tokenizer does, or by transform"
    return "has rows of different shapes, or without a value: pad, crop or filter them first, or by transform"


def _is_dataset(value: Any) -> bool:
    return not isinstance(value, Mapping) and hasattr(value, "column_names") and hasattr(value, "select_columns")
