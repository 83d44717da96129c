"""Assigns rows to batches: each once per epoch, by weight, by shares of groups, or in a stream's order.

Everything is derived from the job and the epoch's number, so it is the same on every rank, and a training can resume
knowing only its step.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from fractions import Fraction
from itertools import pairwise
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.utils.data import Dataset

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.training import Train

from ..compute.randomness import derive_seed
from ..task.job import Job
from .few_rows import seed_of_order
from .shuffling import permutation
from .sources import Sets, Stream


class Sampler(Protocol):
    """The batches of an epoch."""

    @property
    def steps(self) -> int:
        """Number of batches per epoch."""
        ...

    def batches(self, epoch: int, first: int = 0) -> Iterator[Tensor]:
        """Yield the rows of each batch over all ranks, from batch number `first` on."""
        ...


def sampler_for(job: Job, dataset: Dataset[Any], classes: Tensor | None, weights: Tensor | None = None) -> Sampler:
    """Return the job's sampler for this data set.

    Args:
        classes: The class of each row, if the recipe balances classes.
        weights: The weight of each row, if the task has sampling weights.

    Raises:
        OperatorError: The data or the job's privacy settings do not allow the recipe's sampling.
    """
    train = job.train
    has_mixture = train.mixture != type(train.mixture)()  # differs from the defaults
    if has_mixture and not isinstance(dataset, Sets):
        raise OperatorError("train.mixture is for several data sets: the task's data(split) gives one, not a dict")

    # What keeps examples from being drawn uniformly from one data set, in the words of the error below.
    weighting_setting = ""
    if train.balanced:
        weighting_setting = "train.balanced"
    elif has_mixture:
        weighting_setting = "train.mixture"
    if weights is not None:
        if weighting_setting:
            raise OperatorError(
                f"{weighting_setting} and the task's sampling_weights both say how often an example is drawn: use one "
                "of them"
            ).without_data()
        weighting_setting = "the task's sampling_weights"

    special_data = ""
    if isinstance(dataset, Stream):
        special_data = "a stream"
    elif isinstance(dataset, Sets):
        special_data = "several data sets"

    if job.dp.mode == "local" and (weighting_setting or special_data):
        raise OperatorError(
            "local differential privacy draws every example of one data set with the same chance; "
            f"{weighting_setting or special_data} would invalidate the privacy accounting"
        ).without_data()

    examples: int = len(dataset)  # pyright: ignore[reportArgumentType]: read() has checked it
    if isinstance(dataset, Stream):
        return InOrder(job, examples)
    if weights is not None:
        return Weighted(job, examples, weights)
    if weighting_setting:
        groups, batch_sizes = _make_groups(job, dataset, classes)
        return Mixed(job, groups, batch_sizes)
    return Once(job, examples)


def epoch_order(job: Job, epoch: int, examples: int) -> Tensor:
    """Return an epoch's permutation, (examples,) int64: the same on every rank and for every number of ranks."""
    return order_of(seed_of_order(job.seed, job.train, job.min_rows), job.round, job.client, epoch, examples)


def order_of(seed: int, round: int, client: str, epoch: int, examples: int, train: Train | None = None) -> Tensor:
    """Return the same as `epoch_order`, for callers without a job. With `train`, it may end after `train.steps`."""
    needed = train.steps * train.batch_size if train else 0
    return permutation(examples, derive_seed("order", seed, round, client, epoch), needed)


def _permutation(count: int, *seed: int | str) -> Tensor:
    return permutation(count, derive_seed(*seed))


def _into_batches(rows: Tensor, train: Train, size: int | None = None, first: int = 0) -> Iterator[Tensor]:
    """Yield an epoch's batches from number `first` on, by default of the recipe's size, without those that it drops."""
    batch_size = size or train.batch_size
    for number in range(first, train.batches_of(len(rows), size)):
        yield rows[number * batch_size : (number + 1) * batch_size]


@dataclass(frozen=True, slots=True)
class Pass:
    """An epoch that has as many rows as the data, in batches of one size."""

    job: Job
    examples: int

    @property
    def steps(self) -> int:
        return self.job.train.batches_of(self.examples)

    @property
    def fills_a_batch(self) -> bool:
        return self.examples >= self.job.train.batch_size


class Once(Pass):
    """Every row once per epoch, in a different order each time. Batches after `train.steps` may be missing."""

    __slots__ = ()

    def batches(self, epoch: int, first: int = 0) -> Iterator[Tensor]:
        job = self.job
        order = order_of(
            seed_of_order(job.seed, job.train, job.min_rows), job.round, job.client, epoch, self.examples, job.train
        )
        return _into_batches(order, job.train, first=first)


@dataclass(frozen=True, slots=True)
class Weighted(Pass):
    """Rows drawn with replacement, in proportion to their weights, like torch's WeightedRandomSampler."""

    weights: Tensor

    def batches(self, epoch: int, first: int = 0) -> Iterator[Tensor]:
        job = self.job
        generator = torch.Generator().manual_seed(derive_seed("weighted", job.seed, job.round, job.client, epoch))
        draws = torch.rand(self.examples, dtype=torch.float64, generator=generator)

        # Each row has a part of the interval [0, 1). torch.multinomial would allow only 2**24 rows.
        cumulative = (self.weights / self.weights.max()).cumsum(0)
        rows = torch.searchsorted(cumulative / cumulative[-1], draws, right=True)
        return _into_batches(rows, job.train, first=first)


@dataclass(frozen=True, slots=True)
class InOrder(Pass):
    """The positions of a stream in order.

    Attributes:
        start: The position at which the site's last training stopped. Epoch 0 is the rest of the epoch that has it.
    """

    start: int = 0

    def batches(self, epoch: int, first: int = 0) -> Iterator[Tensor]:
        train = self.job.train
        epoch_start = (self.start // self.examples + epoch) * self.examples
        epoch_end = epoch_start + self.examples
        drops_last = train.drop_last and self.fills_a_batch

        for start in range(max(self.start, epoch_start), epoch_end, train.batch_size)[first:]:
            end = min(start + train.batch_size, epoch_end)
            if end - start == train.batch_size or not drops_last:
                yield torch.arange(start, end)


@dataclass(frozen=True, slots=True)
class RowGroup:
    """Rows that are drawn together: a data set, or one class of it.

    Attributes:
        share: The group's part of all rows drawn, relative to the shares of the other groups.
        set_number: The data set that the rows belong to.
    """

    rows: Tensor
    share: float
    set_number: int


@dataclass(frozen=True, slots=True)
class Mixed:
    """Draws from groups of rows by their shares, each rounded to an integer. An epoch has as many rows as the data.

    A group's rows are drawn without replacement until all were used, then in another order. So a group with a large
    share is repeated within an epoch, and one with a small share continues in the next epoch.

    Attributes:
        sizes: The batch size of each data set, if their batches alternate. Empty if batches mix the data sets.
    """

    job: Job
    groups: tuple[RowGroup, ...]
    sizes: tuple[int, ...] = ()

    @property
    def quotas(self) -> list[int]:
        """The number of rows that each group contributes to an epoch."""
        total_rows = sum(len(group.rows) for group in self.groups)
        return apportion([group.share for group in self.groups], total_rows)

    @property
    def steps(self) -> int:
        return sum(self.job.train.batches_of(rows, size) for rows, size in self._rows_and_batch_sizes)

    @property
    def _rows_and_batch_sizes(self) -> list[tuple[int, int]]:
        """An epoch's number of rows and its batch size: for each data set if they alternate, else for all together."""
        if not self.sizes:
            return [(sum(self.quotas), self.job.train.batch_size)]
        return list(zip(self._sum_by_set(self.quotas), self.sizes, strict=True))

    def batches(self, epoch: int, first: int = 0) -> Iterator[Tensor]:
        """Yield the rows of each batch of an epoch, from batch number `first` on."""
        rows_by_group = [self._draw(number, epoch, quota) for number, quota in enumerate(self.quotas)]
        if self.sizes:
            return iter(self._alternating_batches(rows_by_group, epoch)[first:])

        rows = torch.cat(rows_by_group)
        shuffled = rows[epoch_order(self.job, epoch, len(rows))]
        return _into_batches(shuffled, self.job.train, first=first)

    def _alternating_batches(self, rows_by_group: list[Tensor], epoch: int) -> list[Tensor]:
        """Make batches from each data set's drawn rows, and interleave them evenly over the epoch."""
        job = self.job
        batch_at: dict[tuple[Fraction, int], Tensor] = {}  # by position in the epoch, from 0 to 1, and data set
        for set_number, size in enumerate(self.sizes):
            parts = [
                rows for rows, group in zip(rows_by_group, self.groups, strict=True) if group.set_number == set_number
            ]
            rows = torch.cat(parts or [torch.zeros(0)])
            if not len(rows):
                continue

            order = _permutation(len(rows), "set", job.seed, job.round, job.client, set_number, epoch)
            batches = list(_into_batches(rows[order], job.train, size))
            for number, batch in enumerate(batches):
                position = Fraction(2 * number + 1, 2 * len(batches))  # the middle of its part of the epoch
                batch_at[position, set_number] = batch
        return [batch_at[turn] for turn in sorted(batch_at)]

    def _draw(self, number: int, epoch: int, quota: int) -> Tensor:
        """Return `quota` rows of group `number`, from position epoch * quota in an endless sequence of permutations."""
        rows = self.groups[number].rows
        start = epoch * quota
        cycles = range(start // len(rows), -(-(start + quota) // len(rows)))
        seed = "group", self.job.seed, self.job.round, self.job.client, number
        permutations = [rows[_permutation(len(rows), *seed, cycle)] for cycle in cycles]
        if not quota:
            return rows[:0]

        offset = start % len(rows)
        return torch.cat(permutations)[offset : offset + quota]

    def _sum_by_set(self, quotas: Sequence[int]) -> list[int]:
        """Add up the groups' quotas for each data set."""
        totals = [0] * len(self.sizes)
        for quota, group in zip(quotas, self.groups, strict=True):
            totals[group.set_number] += quota
        return totals


def _make_groups(
    job: Job, dataset: Dataset[Any], classes: Tensor | None
) -> tuple[tuple[RowGroup, ...], tuple[int, ...]]:
    """Return the groups and the batch sizes for `Mixed`.

    Each data set that has rows is a group, or one group per class if `classes` are given. Its share is its weight in
    train.mixture, or else follows from its size and the temperature. There are batch sizes only if data sets alternate.
    """
    mixture = job.train.mixture
    if not isinstance(dataset, Sets):
        assert classes is not None, "one data set is special by its classes only"
        return _group_by_class(torch.arange(len(classes)), classes, share=1.0, set_number=0), ()

    sets_with_rows = [number for number, size in enumerate(dataset.sizes) if size]
    names_with_rows = [dataset.names[number] for number in sets_with_rows]
    for setting, values in (("weights", mixture.weights), ("batch_sizes", mixture.batch_sizes)):
        if values and (missing := [name for name in names_with_rows if name not in values]):
            raise OperatorError(f"train.mixture.{setting} leaves out {missing[0]!r}, a data set of this site")

    groups: list[RowGroup] = []
    for number in sets_with_rows:
        name = dataset.names[number]
        size = dataset.sizes[number]
        share = mixture.weights[name] if mixture.weights else size ** (1 / mixture.temperature)
        rows = torch.arange(dataset.firsts[number], dataset.firsts[number] + size)
        if classes is None:
            groups.append(RowGroup(rows, share, number))
        else:
            groups += _group_by_class(rows, classes, share, number)

    # In this mode, a batch mixes the data sets. In "round-robin", their batches alternate.
    if mixture.mode == "mixed":
        return tuple(groups), ()
    return tuple(groups), tuple(mixture.batch_sizes.get(name, job.train.batch_size) for name in dataset.names)


def _group_by_class(rows: Tensor, classes: Tensor, share: float, set_number: int) -> tuple[RowGroup, ...]:
    """Divide a data set's rows into one group per class, with equal parts of its share."""
    row_classes = classes[rows]
    labels = row_classes.unique().tolist()
    return tuple(RowGroup(rows[row_classes == label], share / len(labels), set_number) for label in labels)


def apportion(shares: Sequence[float], total: int) -> list[int]:
    """Return integers proportional to the shares that add up to `total`, each less than 1 off."""
    cumulative = [Fraction(0)]
    for share in shares:
        cumulative.append(cumulative[-1] + Fraction(share))

    cuts = [round(total * partial_sum / cumulative[-1]) for partial_sum in cumulative]
    return [end - start for start, end in pairwise(cuts)]
