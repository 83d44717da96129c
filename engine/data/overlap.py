"""Finds test examples that are also training examples, as when `data` draws a new random split in each call."""

from typing import Any

import torch
from torch.utils.data import Subset

from ..compute.devices import CPU, move
from ..compute.raw_bytes import raw_bytes
from .digests import NOT_COMPARABLE, digests
from .sources import Sets, as_tensors

OVERLAP = "the task's training and test data have examples in common"
OVERLAP_REMEDY = (
    "if data() calls random_split or another shuffle, call it once in __init__ instead, or give it a fixed seed, "
    "because each call divides the data differently. Otherwise, remove these examples from the test data"
)
COMPARED_ROWS = 16  # of those that two subsets have in common
MAX_HASHED_ROWS = 4096  # of each split that is made of tensors
MAX_HASHED_BYTES = 16 << 20  # the same limit, for large examples
# Rows with few possible values are equal by chance, but then they also repeat within a split.
COMMON_ROWS_PER_REPEAT = 10
LEAST_COMMON_SHARE = 0.02  # of the test rows; many real tables have a few duplicates


def splits_overlap(train: Any, test: Any) -> bool:
    """Return whether some test examples are provably training examples. Two equal splits are taken to be intended."""
    if isinstance(train, Sets) and isinstance(test, Sets):
        test_sets = dict(zip(test.names, test.sets, strict=True))
        train_sets = zip(train.names, train.sets, strict=True)
        return any(splits_overlap(dataset, test_sets.get(name)) for name, dataset in train_sets)
    return subsets_overlap(train, test) or _tensors_overlap(train, test)


def subsets_overlap(train: Any, test: Any) -> bool:
    """Return whether two different parts of the same data, such as those of `random_split`, have a row in common."""
    if not isinstance(train, Subset) or not isinstance(test, Subset):
        return False

    train_source, train_rows = _source_and_rows(train)
    test_source, test_rows = _source_and_rows(test)
    could_be_disjoint = len(train_rows) + len(test_rows) <= len(train_source) == len(test_source)
    common_rows = sorted(train_rows & test_rows)[:COMPARED_ROWS]
    if not could_be_disjoint or not common_rows or train_rows == test_rows:
        return False
    return train_source is test_source or _have_same_examples(train_source, test_source, common_rows)


def _source_and_rows(subset: Subset[Any]) -> tuple[Any, set[int]]:
    """Return the data set behind any number of subsets, and which of its rows they select."""
    source: Any = subset.dataset
    rows = _indices_of(subset)
    while isinstance(source, Subset):
        indices = _indices_of(source)
        rows = [indices[row] for row in rows]
        source = source.dataset
    return source, set(rows)


def _indices_of(subset: Subset[Any]) -> list[int]:
    indices: Any = subset.indices
    return indices.tolist() if isinstance(indices, torch.Tensor) else [int(index) for index in indices]


def _have_same_examples(first: Any, second: Any, rows: list[int]) -> bool:
    """Return whether two data sets provably have the same examples in these rows."""
    # Two ImageFolders often differ only in their transforms. Their `samples` have the files' paths.
    file_lists = [getattr(dataset, "samples", None) for dataset in (first, second)]
    if all(isinstance(files, list) and len(files) == len(first) for files in file_lists):
        first, second = file_lists

    first_digests = digests(first, rows)
    inputs_are_comparable = all(example and example[0] != NOT_COMPARABLE for example in first_digests)
    return inputs_are_comparable and first_digests == digests(second, rows)


def _tensors_overlap(train: Any, test: Any) -> bool:
    """Return whether two data sets of tensors have some rows in common, and far more than chance explains."""
    train_hashes = _hash_first_rows(train)
    test_hashes = _hash_first_rows(test)
    distinct_train = set(train_hashes)
    distinct_test = set(test_hashes)
    if distinct_test <= distinct_train or distinct_train <= distinct_test:
        return False

    repeats = len(train_hashes) - len(distinct_train) + len(test_hashes) - len(distinct_test)
    common = len(distinct_train & distinct_test)
    return common >= max(COMMON_ROWS_PER_REPEAT * (repeats + 1), LEAST_COMMON_SHARE * len(distinct_test))


def _hash_first_rows(dataset: Any) -> list[int]:
    """Return a hash of each of a data set's first rows; none unless it is made of dense tensors."""
    storage = as_tensors(dataset)
    if storage is None or not len(dataset):
        return []
    tensors, rows = storage
    if any(tensor.layout != torch.strided or tensor.is_nested or not tensor.numel() for tensor in tensors):
        return []

    row_bytes = sum(tensor[0].nbytes for tensor in tensors)
    count = min(len(dataset), MAX_HASHED_ROWS, max(1, MAX_HASHED_BYTES // row_bytes))
    first_rows = torch.arange(count) if rows is None else rows[:count]
    columns = [move(tensor.detach()[move(first_rows, tensor.device)], CPU) for tensor in tensors]
    as_bytes = torch.cat([raw_bytes(column).reshape(count, -1) for column in columns], 1)
    return [hash(row.tobytes()) for row in as_bytes.numpy()]
