"""What the argument `data` of `epochs` says about a script's training data."""

from collections.abc import Mapping, Sequence, Sized
from dataclasses import replace
from mmap import mmap
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Subset, SubsetRandomSampler, TensorDataset

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.pace import Loader

from ...data.digests import digests
from ...data.sources import is_map_style
from .own_loaders import count_rows, is_own_loader, unwrapped
from .pass_orders import samplers_of, shuffles
from .share_samplers import ShareSampler


def named_parts(data: Any) -> list[Any]:
    """Return the loaders, data sets or tensors that a script trains on together."""
    if isinstance(data, Mapping):
        return named_parts(data["train"]) if "train" in data else [*data.values()]
    has_loaders = isinstance(data, list) and bool(data) and isinstance(data[0], DataLoader)
    return [*data] if isinstance(data, tuple) or has_loaders else [data]


def parts_of(data: Any) -> list[Any]:
    """Return the `named_parts`, with a DataLoader in place of a wrapper around it."""
    return [*map(unwrapped, named_parts(data))]


def dataset_of(part: Any) -> Any:
    return part.dataset if isinstance(part, DataLoader) else part


def first_dataset(data: Any) -> Any:
    return dataset_of(parts_of(data)[0])


def is_tokens(data: Any) -> bool:
    """Return whether it is a text's tokens: one sequence, or several in rows or columns."""
    return isinstance(data, Tensor) and data.ndim in (1, 2) and not data.is_floating_point()


def count_examples(data: Any) -> int:
    """Return the number of training examples, which is the site's weight. Of several parts, the first counts."""
    if is_tokens(data):
        return data.numel()
    first = parts_of(data)[0]
    if isinstance(first, int):
        return first
    if is_own_loader(first):
        return count_rows(first)
    if isinstance(first, DataLoader) and isinstance(first.sampler, SubsetRandomSampler | ShareSampler):
        return len(first.sampler)

    try:
        return len(dataset_of(first))
    except TypeError:
        raise OperatorError(
            f"the script's training data is a {type(dataset_of(first)).__name__} without a length: give "
            "murmur.epochs the number of examples instead"
        ).without_data() from None


def has_examples(loader: object, examples: int) -> bool:
    """Return whether it is a DataLoader that draws from so many rows."""
    is_countable = isinstance(loader, DataLoader) and is_map_style(getattr(loader, "dataset", None))
    return is_countable and count_examples(loader) == examples


def count_batches(data: Any) -> int:
    """Return the batches of an epoch, or 0 if they are unknown."""
    first = parts_of(data)[0]
    has_length = is_own_loader(first) or (isinstance(first, DataLoader) and is_map_style(first.dataset))
    return len(first) if has_length else 0


def known_batch_size(loader: object) -> int:
    """Return the examples of a batch in one process, or 0 if they are unknown."""
    sizes = (getattr(member, "batch_size", None) for member in samplers_of(loader))
    return next((size for size in sizes if type(size) is int and size > 0), 0)


def batch_size_of(loader: object) -> int:
    return known_batch_size(loader) or 1


def describe_loader(loader: Sized, examples: int, processes: int) -> Loader:
    """Return what the plan of an epoch needs to know. Each process may have a whole batch, or a part of one."""
    inner = unwrapped(loader)
    batch_size = batch_size_of(inner)
    drops_last = any(getattr(member, "drop_last", False) is True for member in samplers_of(inner))
    alone = Loader(
        examples=examples, batches=len(loader), batch_size=batch_size, drops_last=drops_last, shuffles=shuffles(loader)
    )
    together = replace(alone, batch_size=batch_size * processes)
    return together if together.has_even_batches else alone


def example_at(data: Any, row: int) -> Any:
    """Return a training example for comparing two starts: a single number, or else a hash of each of its values."""
    dataset = first_dataset(data)
    if is_tokens(dataset):
        return dataset.flatten()[row].item()
    is_readable = is_map_style(dataset) and not hasattr(dataset, "iloc")  # a table's index selects columns
    return digests(dataset, [row])[0] if is_readable else row


def drawn_rows(loader: DataLoader[Any]) -> Sequence[int]:
    """Return the rows of its data set from which a loader is known to draw, in ascending order."""
    for sampler in samplers_of(loader):
        if isinstance(sampler, ShareSampler):
            return sorted(sampler.rows)
        if isinstance(sampler, SubsetRandomSampler):
            return sorted(map(int, sampler.indices))
        if isinstance(sampler, list | range | np.ndarray | Tensor) and np.ndim(sampler[:1]) == 1:
            return sorted({*map(int, sampler)})
    return range(len(cast(Sized, loader.dataset)))


def as_dataset(data: Any) -> Any:
    """Return the examples as one data set, or None if they have no index. Of several data sets, the first counts."""
    parts = parts_of(data)
    if all(is_table(part) and len(part) == len(parts[0]) for part in parts):
        return None if is_tokens(data) else TensorDataset(*map(as_tensor, parts))

    dataset = dataset_of(parts[0])
    has_tokens = issubclass(type(dataset), np.memmap) and dataset.ndim == 1
    if not is_map_style(dataset) or hasattr(dataset, "iloc") or has_tokens:
        return None
    rows = drawn_rows(parts[0]) if isinstance(parts[0], DataLoader) else range(len(dataset))
    return dataset if isinstance(rows, range) else Subset(dataset, rows)


def is_table(part: Any) -> bool:
    """Return whether it has a row for each example in memory, unlike a mapped file of tokens."""
    is_array = type(part) is np.ndarray and not isinstance(part.base, np.memmap | mmap)
    return (isinstance(part, Tensor) or is_array) and part.ndim > 0


def as_tensor(table: Any) -> Tensor:
    """Copy only an array that torch can't share, such as the read-only `values` of pandas."""
    return table if isinstance(table, Tensor) else torch.as_tensor(np.require(table, requirements=("C", "W")))
