"""Reads a task's data(split) by row number: one data set, several, or a stream."""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Any, cast

import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, IterableDataset, Subset, TensorDataset

from murmur.protocol.errors import OperatorError

from ..compute.devices import CPU, move
from ..task.task import Task, optional
from .loaders import LoaderRows, LoaderSettings, take_apart
from .stream_reader import ForwardReader, StreamReader, is_stateful


def read(task: Task, split: str) -> Dataset[Any] | None:
    """Return the task's data of a split, with a length and access by row number, or None if the site has none.

    A dict of data sets becomes `Sets`, and an iterable data set or a resumable loader becomes a `Stream`. A map-style
    data set is returned as it is. Of a DataLoader, these are its examples, which have its `loader_settings`.

    Raises:
        OperatorError: The task returns anything else or a stream of unknown length, or its settings do not fit.
    """
    source: Any = task.data(split)
    call = f"the task's data({split!r})"
    adds_set_names = bool(getattr(task, "mixed", False))  # the task wants to know each batch's data set

    settings = None
    if isinstance(source, DataLoader) and not (_is_loader(source) and source.batch_size is None):
        source, settings = take_apart(source, split)

    if isinstance(source, Mapping):
        for name, dataset in source.items():
            if isinstance(dataset, DataLoader):
                raise OperatorError(f"{call} gave a DataLoader as {name!r}: in a dict, return its .dataset")
            if not is_map_style(dataset):
                raise OperatorError(
                    f"{call} gave a {type(dataset).__name__} as {name!r}: only data sets with a length and an index "
                    "can be mixed. A stream can't be mixed"
                )
        return Sets({str(name): dataset for name, dataset in source.items()}, adds_set_names=adds_set_names)
    if adds_set_names and source is not None:
        raise OperatorError(f"the task says mixed = True, and {call} gave a {type(source).__name__}: give a dict")

    if isinstance(source, IterableDataset) or _is_loader(source):
        workers = int(getattr(task, "workers", 0))
        if workers > 1:
            raise OperatorError(f"{call} is a stream, which one process reads in its order: set workers to 0 or 1")
        if _is_loader(source) and (workers or getattr(source, "batch_size", None) is not None):
            raise OperatorError(
                f"{call} gave a {type(source).__name__}, but Murmur needs single examples: create it with "
                "batch_size=None, give it its own num_workers, and leave the task's workers at 0"
            )
        return Stream(source, _stream_length(task, split, source), settings)

    if source is not None and not _has_rows(source):
        raise OperatorError(
            f"{call} gave a {type(source).__name__} without a length or an index: exact epochs need a map-style data "
            "set, a dict of such, or a torch IterableDataset whose length is known"
        )
    return cast("Dataset[Any] | None", source)


def is_map_style(dataset: object) -> bool:
    """Return whether a data set has a length and an index, and is not a stream."""
    return _has_rows(dataset) and not isinstance(dataset, IterableDataset)


def _has_rows(value: object) -> bool:
    return hasattr(value, "__len__") and hasattr(value, "__getitem__")


def _is_loader(value: object) -> bool:
    """Return whether it is a loader with a resumable position, such as torchdata's StatefulDataLoader."""
    return hasattr(value, "__iter__") and is_stateful(value) and not _has_rows(value)


def _stream_length(task: Task, split: str, stream: Any) -> int:
    """Return the number of examples in an epoch of a stream: the task's examples(split), or else its length."""
    task_examples = optional(task, "examples")
    if task_examples is None and not hasattr(stream, "__len__"):
        raise OperatorError(
            f"the task's data({split!r}) is a stream without a length: give the task examples(split), the number of "
            "examples that an epoch reads of it"
        )
    return int(task_examples(split)) if task_examples else len(stream)


class Items(list[Any]):
    """Items of one micro-batch, with the name of their data set."""

    name = ""


class Sets(Dataset[Any]):
    """Several data sets with common row numbers: all rows of the first, then those of the second, and so on.

    Attributes:
        adds_set_names: Whether batches are loaded as (name, input) and (name, target), with the name of their data set.
        sizes: The number of rows of each data set.
        firsts: The common row number at which each data set starts.
    """

    def __init__(self, sets: Mapping[str, Dataset[Any]], *, adds_set_names: bool = False) -> None:
        self.names = tuple(sets)
        self.sets = tuple(sets.values())
        self.adds_set_names = adds_set_names
        self.sizes = tuple(len(dataset) for dataset in self.sets)  # pyright: ignore[reportArgumentType]: read() has checked it
        self.firsts = tuple(accumulate(self.sizes[:-1], initial=0))

    def __len__(self) -> int:
        return sum(self.sizes)

    def __getitem__(self, row: int) -> Any:
        return self.__getitems__([row])[0]

    def __getitems__(self, rows: Sequence[int]) -> Items:
        """Return the examples of these rows, which must belong to a single data set, as divided by `by_set`."""
        number = self.set_of(rows[0])
        dataset: Any = self.sets[number]
        rows_in_set = [row - self.firsts[number] for row in rows]
        if hasattr(dataset, "__getitems__"):
            items = Items(dataset.__getitems__(rows_in_set))
        else:
            items = Items([dataset[row] for row in rows_in_set])
        items.name = self.names[number]
        return items

    def set_of(self, row: int) -> int:
        """Return the number of the data set that has this row."""
        # An empty data set starts at the same number as the next one; the last one that starts there has the row.
        return bisect_right(self.firsts, row) - 1

    def name_of(self, rows: Tensor) -> str:
        """Return the name of the data set that a micro-batch's rows belong to."""
        return self.names[self.set_of(int(rows[0]))]

    def by_set(self, rows: Tensor) -> list[Tensor]:
        """Divide rows by data set, keeping their order. Data sets without any of these rows are left out."""
        borders = torch.tensor(self.firsts[1:], dtype=torch.int64)
        set_of_row = torch.bucketize(rows.contiguous(), borders, right=True)
        return [rows[set_of_row == number] for number in range(len(self.sets)) if bool((set_of_row == number).any())]


class Stream(ForwardReader):
    """Access to the first `examples` examples of a stream, for evaluations, checks and custom loops.

    Position p is example p % examples of reading number p // examples. If the data set has `set_epoch(number)`, it is
    called before each reading, to allow another order.

    Attributes:
        reader: The training's access, which continues where it stopped, whatever is read here.
    """

    def __init__(self, source: Any, examples: int, settings: LoaderSettings | None = None) -> None:
        super().__init__(source, examples)
        self.reader = StreamReader(source, examples)
        self.loader_settings = settings
        self._items: Iterator[Any] = iter(())
        self._next = -1  # position of the iterator; -1: not started

    def rewind(self) -> None:
        """Start from the beginning at the next reading."""
        self.reader.close()
        self.reader.reset_source()
        self._next = -1
        self._cache = {}

    def _read(self, position: int) -> Any:
        """Advance the source to this position, and return the example there.

        Raises OperatorError if the stream ends too early.
        """
        reading, index = divmod(position, self.examples)
        can_continue = 0 <= self._next <= position and reading == self._next // self.examples
        if self.reader.is_open or not can_continue:
            self._start_reading(reading)

        example: Any = None
        for examples_read in range(self._next % self.examples, index + 1):
            try:
                example = next(self._items)
            except StopIteration:
                self._refuse_short_reading(examples_read)

        # After the last example, the next position belongs to the next reading.
        self._next = position + 1 if index + 1 < self.examples else -1
        return example

    def _start_reading(self, reading: int) -> None:
        self.reader.close()
        self._announce_reading(reading)
        self._next = reading * self.examples
        self._items = iter(self.source)


def example_count(dataset: Dataset[Any] | None) -> int:
    """Return the number of examples in a split, over all of its `Sets`; 0 if the task lacks the split."""
    return 0 if dataset is None else sum(sizes(dataset))


def sizes(dataset: Dataset[Any]) -> tuple[int, ...]:
    """Return the number of rows of each data set: one number, unless these are `Sets`."""
    return dataset.sizes if isinstance(dataset, Sets) else (len(dataset),)  # pyright: ignore[reportArgumentType]: read() has checked it


def batches_in_order(dataset: Dataset[Any], size: int) -> Iterator[Tensor]:
    """Yield all row numbers in order, in batches of at most `size`, each from one data set."""
    first_row = 0
    for set_size in sizes(dataset):
        for start in range(0, set_size, size):
            yield torch.arange(first_row + start, first_row + min(start + size, set_size))
        first_row += set_size


def first_rows(dataset: Dataset[Any], count: int) -> list[Tensor]:
    """Return the first `count` row numbers of each data set that has any."""
    starts = accumulate(sizes(dataset), initial=0)
    return [
        torch.arange(start, start + min(count, set_size))
        for start, set_size in zip(starts, sizes(dataset), strict=False)
        if set_size
    ]


def spread_rows(dataset: Dataset[Any], count: int) -> list[Tensor]:
    """Return up to `count` row numbers of each data set, evenly spaced, because data is often sorted by class.

    For a stream, return its first rows.
    """
    leading_rows = first_rows(dataset, count)
    if isinstance(dataset, Stream):
        return leading_rows

    set_sizes = [size for size in sizes(dataset) if size]
    strides = [size // len(rows) for rows, size in zip(leading_rows, set_sizes, strict=True)]
    return [rows[0] + torch.arange(len(rows)) * stride for rows, stride in zip(leading_rows, strides, strict=True)]


def as_tensors(dataset: Dataset[Any]) -> tuple[tuple[Tensor, ...], Tensor | None] | None:
    """Return the tensors of a TensorDataset or a Subset of one, and the rows it uses (None: all); else None."""
    if type(dataset) is TensorDataset:
        return dataset.tensors, None
    only_selects = type(dataset) is Subset or (type(dataset) is LoaderRows and not dataset.loader_settings.collate)
    if only_selects and isinstance(dataset, Subset) and type(dataset.dataset) is TensorDataset:
        return dataset.dataset.tensors, torch.as_tensor(dataset.indices, dtype=torch.int64, device=CPU)
    return None


def target_of(dataset: Dataset[Any]) -> Tensor | None:
    """Return all targets of a data set made of tensors, or None for other data sets."""
    storage = as_tensors(dataset)
    if storage is None:
        return None
    tensors, _ = storage
    return tensors[-1]


def row_reader(dataset: Dataset[Any]) -> Callable[[Tensor], tuple[Tensor, ...]] | None:
    """Return a function that reads several rows at once, for data sets made of tensors; None for others.

    It gives the same values as one by one, about 20 times as fast, which matters for small data sets in simulations.
    For `Sets`, the rows of one call must belong to a single data set.
    """
    if (storage := as_tensors(dataset)) is not None:
        tensors, subset_rows = storage

        def read_rows(rows: Tensor) -> tuple[Tensor, ...]:
            stored_rows = rows if subset_rows is None else subset_rows[rows]
            return tuple(tensor[move(stored_rows, tensor.device)] for tensor in tensors)

        return read_rows

    if isinstance(dataset, Sets):
        readers = [row_reader(member) for member in dataset.sets]
        if any(reader is None for reader in readers):
            return None

        def read_rows_of_one_set(rows: Tensor) -> tuple[Tensor, ...]:
            number = dataset.set_of(int(rows[0]))
            reader = readers[number]
            assert reader is not None, "looked at above"
            return reader(rows - dataset.firsts[number])

        return read_rows_of_one_set
    return None


def classes(task: Task, split: str, dataset: Dataset[Any]) -> Tensor:
    """Return the class of each row, (rows,) int64, from the task's labels(split) or a data set's second tensor.

    Raises:
        OperatorError: Neither exists, the labels are not whole numbers, or the data is a stream.
    """
    task_labels = optional(task, "labels")
    labels: Any = task_labels(split) if task_labels else None
    if isinstance(dataset, Stream):
        raise OperatorError("train.balanced needs to know all classes beforehand, and the task's data is a stream")

    if isinstance(dataset, Sets):
        if labels is not None and not isinstance(labels, Mapping):
            raise OperatorError("the task's labels(split) must be a dict, as its data(split) is")
        parts = [
            _classes_of_set(member, None if labels is None else labels.get(name))
            for name, member in zip(dataset.names, dataset.sets, strict=True)
        ]
        return torch.cat(parts) if parts else torch.zeros(0, dtype=torch.int64)
    return _classes_of_set(dataset, labels)


def _classes_of_set(dataset: Dataset[Any], task_labels: Any) -> Tensor:
    """Return the classes of one data set: the task's labels, or else the second of the data set's two tensors."""
    rows: int = len(dataset)  # pyright: ignore[reportArgumentType]: read() has checked it
    if task_labels is None:
        read_rows = row_reader(dataset)
        tensors = read_rows(torch.arange(rows)) if read_rows else ()
        task_labels = tensors[1] if len(tensors) == 2 else None
    if task_labels is None:
        raise OperatorError("train.balanced needs the class of each example: give the task labels(split)")

    labels = torch.as_tensor(task_labels, device=CPU)
    has_one_per_row = labels.shape in ((rows,), (rows, 1))
    if not has_one_per_row or labels.is_complex() or bool((labels != labels.long()).any()):
        raise OperatorError(
            f"train.balanced needs one whole number per example, ({rows},): the labels are "
            f"{tuple(labels.shape)}, {labels.dtype}. Give the task labels(split)"
        )
    return labels.flatten().long()
