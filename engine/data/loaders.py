"""Takes a task's DataLoader apart: into its examples, and what it says about their batches."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    Subset,
    SubsetRandomSampler,
    WeightedRandomSampler,
    default_collate,
)

from murmur.protocol.errors import OperatorError

from ..compute.devices import CPU
from ..compute.randomness import seeded

_OWN_LOOP = "write train(context): see docs/custom-loops.md"
_KNOWN_SAMPLERS = (SequentialSampler, RandomSampler, WeightedRandomSampler, DistributedSampler)  # they take all rows


@dataclass(frozen=True, kw_only=True, slots=True)
class LoaderSettings:
    """What a DataLoader says.

    Attributes:
        is_loader: False if the task has returned a data set, for which only `collate` was chosen.
        batch_size: 0 if its batches have no fixed size.
        collate: Its `collate_fn`, unless that is torch's default.
        weights: The weights of its WeightedRandomSampler, one for each example.
        obstacle: What Murmur's loop can't follow, with the remedy; empty if there is nothing like that.
        original: The loader itself; None for a part of its examples.
    """

    is_loader: bool = True
    batch_size: int = 0
    drop_last: bool = False
    shuffles: bool = False
    workers: int = 0
    collate: Callable[[list[Any]], Any] | None = None
    weights: Tensor | None = None
    obstacle: str = ""
    original: DataLoader[Any] | None = None


class LoaderRows(Subset[Any]):
    """The examples that a DataLoader reads, with its settings."""

    def __init__(self, dataset: Any, rows: Sequence[int], settings: LoaderSettings) -> None:
        if type(dataset) is Subset:  # a single level keeps the fast paths for tensors
            rows = [int(dataset.indices[row]) for row in rows]
            dataset = dataset.dataset
        super().__init__(dataset, rows)
        self.loader_settings = settings

    def part(self, rows: Sequence[int]) -> LoaderRows:
        """Return some of the examples, with the same settings."""
        settings = replace(self.loader_settings, original=None)
        if settings.weights is not None:
            settings = replace(settings, weights=settings.weights[[*rows]])
        return LoaderRows(self.dataset, [self.indices[row] for row in rows], settings)

    def as_loader(self) -> DataLoader[Any]:
        """Return a loader of these examples, for the task's own code."""
        settings = self.loader_settings
        if settings.original is not None:
            return settings.original
        weights = settings.weights
        return _PartLoader(
            self,
            batch_size=settings.batch_size or 1,
            shuffle=settings.shuffles and weights is None and len(self) > 0,
            sampler=None if weights is None else WeightedRandomSampler(weights.tolist(), len(self)),
            num_workers=settings.workers,
            collate_fn=settings.collate,
            drop_last=settings.drop_last,
        )


class _PartLoader(DataLoader[Any]):
    """A loader whose data set is `LoaderRows`, which already has all settings."""


def loader_settings(dataset: object) -> LoaderSettings | None:
    """Return the settings of the DataLoader that a data set or a stream came from, or None."""
    settings = getattr(dataset, "__dict__", {}).get("loader_settings")
    return settings if isinstance(settings, LoaderSettings) else None


def take_apart(loader: DataLoader[Any], split: str) -> tuple[Dataset[Any], LoaderSettings]:
    """Return a loader's examples, as `LoaderRows` or as its iterable data set, and its settings.

    Raises:
        OperatorError: It does not make batches of examples.
    """
    dataset: Any = loader.dataset
    if isinstance(loader, _PartLoader):
        return dataset, dataset.loader_settings
    batches: Any = loader.batch_sampler
    if batches is None:
        raise OperatorError(
            f"the task's data({split!r}) gave a DataLoader with batch_size=None, but Murmur makes the batches: return "
            "a data set of single examples"
        )

    has_plain_batches = type(batches) is BatchSampler
    sampler = batches.sampler if has_plain_batches else batches
    settings = LoaderSettings(
        batch_size=getattr(batches, "batch_size", None) or 0,
        drop_last=bool(getattr(batches, "drop_last", False)),
        shuffles=not isinstance(sampler, SequentialSampler),
        workers=loader.num_workers,
        collate=None if loader.collate_fn is default_collate else loader.collate_fn,
        obstacle=_own_iteration(loader, split),
        original=loader,
    )
    if isinstance(dataset, IterableDataset):
        return dataset, settings

    if type(sampler) is WeightedRandomSampler and split == "train":
        is_shuffle = not sampler.replacement and sampler.num_samples == len(dataset)
        settings = replace(settings, weights=None if is_shuffle else sampler.weights)
    if type(sampler) is SubsetRandomSampler:
        return LoaderRows(dataset, [int(row) for row in sampler.indices], settings), settings

    rows: Sequence[int] = range(len(dataset))
    if type(sampler) not in _KNOWN_SAMPLERS:
        drawn = _one_pass(sampler, seed=0)
        rows = sorted(set(drawn)) or rows
        selects_by_epoch = hasattr(sampler, "set_epoch") and len(rows) < len(dataset)
        only_orders = drawn == rows == _one_pass(sampler, seed=1) and not selects_by_epoch
        if split == "train" and not only_orders:
            settings = replace(settings, obstacle=_own_sampling(sampler))
    return LoaderRows(dataset, rows, settings), settings


def _one_pass(sampler: Any, seed: int) -> list[int]:
    """Return the rows that a sampler draws in one pass, sorted. One without a length may never end, and gives none."""
    if not hasattr(sampler, "__len__"):
        return []
    with seeded(seed, device=CPU):
        return sorted(row for rows in sampler for row in torch.as_tensor(rows).flatten().tolist())


def _own_sampling(sampler: Any) -> str:
    return (
        f'the {type(sampler).__name__} of data("train") does not draw the same examples once in each pass, as Murmur '
        f"would: remove it, and return a Subset or define sampling_weights(split), or {_OWN_LOOP}"
    )


def _own_iteration(loader: DataLoader[Any], split: str) -> str:
    """Return an obstacle if the user's code may change the batches, which only happens if the loader itself loads."""
    is_from_library = type(loader).__module__.startswith(("torch.", "torchdata.", "monai."))
    if type(loader).__iter__ is DataLoader.__iter__ or is_from_library:
        return ""
    return (
        f'the {type(loader).__name__} of data("{split}") has its own __iter__, but Murmur makes the batches: return a '
        f"plain DataLoader, and move what it does with a batch to collate(items), or {_OWN_LOOP}"
    )
