"""Takes a task's DataLoader apart: into its examples, and what it says about their batches."""

from collections.abc import Callable, Iterator, Sequence, Sized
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
from ..task.check_result import CheckResult, yellow

_OWN_LOOP = "write train(context) if that matters: see docs/custom-loops.md"


@dataclass(frozen=True, kw_only=True, slots=True)
class LoaderSettings:
    """What a DataLoader says.

    Attributes:
        is_loader: False if the task has returned a data set, for which only `collate` was chosen.
        batch_size: 0 if its batches have no fixed size.
        collate: Its `collate_fn`, unless that is torch's default.
        weights: The weights of its WeightedRandomSampler, one for each example.
        unused: Warnings about what Murmur's loop can't follow.
        original: The loader itself; None for a part of its examples.
    """

    is_loader: bool = True
    batch_size: int = 0
    drop_last: bool = False
    shuffles: bool = False
    workers: int = 0
    collate: Callable[[list[Any]], Any] | None = None
    weights: Tensor | None = None
    unused: tuple[CheckResult, ...] = ()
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
        unused=tuple(_unused_code(loader, split)),
        original=loader,
    )
    if isinstance(dataset, IterableDataset):
        return dataset, settings

    rows = _rows_of(sampler, len(dataset))
    if type(sampler) is WeightedRandomSampler and split == "train":
        settings = replace(settings, weights=sampler.weights)
    if warning := _unused_sampling(sampler, split, len(dataset), len(rows)):
        settings = replace(settings, unused=(*settings.unused, warning))
    return LoaderRows(dataset, rows, settings), settings


def _rows_of(sampler: Any, examples: int) -> Sequence[int]:
    """Return the rows that a sampler draws from. For an unknown sampler, those are the rows of one pass of it."""
    if type(sampler) is SubsetRandomSampler:
        return [int(row) for row in sampler.indices]
    draws_from_all = (SequentialSampler, RandomSampler, WeightedRandomSampler, DistributedSampler)
    if type(sampler) in draws_from_all or not isinstance(sampler, Sized):
        return range(examples)

    drawn: Any = sampler
    with seeded(seed=0, device=CPU):
        rows = [row for rows in drawn for row in torch.as_tensor(rows).flatten().tolist()]
    return sorted(set(rows))


def _unused_sampling(sampler: Any, split: str, examples: int, rows: int) -> CheckResult | None:
    """Return a warning unless Murmur draws examples as the sampler does, apart from their order."""
    subject = f"data {split}"
    name = type(sampler).__name__
    if type(sampler) is WeightedRandomSampler and split == "train":
        if sampler.replacement and sampler.num_samples == examples:
            return None
        problem = f"an epoch has as many draws as examples, with replacement, unlike the DataLoader's {name}"
        return yellow(subject, problem, "set train.steps for another number of draws")

    is_permutation = type(sampler) is RandomSampler and not sampler.replacement and len(sampler) == examples
    reads_each_once = type(sampler) in (SequentialSampler, SubsetRandomSampler, DistributedSampler, list, range)
    if is_permutation or reads_each_once:
        return None
    which = "each example" if rows == examples else "each example of one pass of it"
    problem = f'the {name} of data("{split}") is not used, and Murmur reads {which} once per epoch'
    remedy = "return a Subset or define sampling_weights(split)" if split == "train" else "return a Subset"
    return yellow(subject, problem, f"{remedy}, or {_OWN_LOOP}")


def _unused_code(loader: DataLoader[Any], split: str) -> Iterator[CheckResult]:
    """Warn about the user's code that only runs if the loader itself loads."""
    subject = f"data {split}"
    is_from_library = type(loader).__module__.startswith(("torch.", "torchdata.", "monai."))
    if type(loader).__iter__ is not DataLoader.__iter__ and not is_from_library:
        problem = f'the __iter__ of the {type(loader).__name__} of data("{split}") is not used'
        yield yellow(subject, problem, "move what it does with a batch to collate(items)")

    initialize = loader.worker_init_fn
    name = getattr(initialize, "__name__", "")
    if initialize and loader.num_workers and "seed" not in name and not type(loader).__module__.startswith("monai."):
        problem = f'the worker_init_fn of data("{split}") is not called'
        yield yellow(subject, problem, "remove it if it only sets seeds, as Murmur does; else move it to the data set")
