"""Divides batches among ranks, for epochs and for Poisson sampling, and loads them."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, count, islice
from math import ceil
from multiprocessing import get_all_start_methods
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset

from murmur.protocol.errors import OperatorError
from murmur.protocol.system.folders import require_shared_memory

from ..compute.devices import pinned
from ..compute.randomness import SecureRandom
from ..compute.ranks import Ranks
from ..compute.trees import clone_tensors
from ..task.job import Job
from .examples import as_pair, stack
from .few_rows import sets_few_apart, swapped_tensor
from .loaders import loader_settings
from .sampling import InOrder, Once, Pass, Sampler
from .sources import Sets, Stream, row_reader
from .stream_reader import StreamReader
from .worker_generators import renew_generators

MICRO_BATCHES_PER_STAGE = 4  # by default: less than a fifth of a pipeline's time is then lost at the ends


@dataclass(frozen=True, slots=True)
class RankStep:
    """A rank's part of one optimizer step.

    Attributes:
        examples: The size of the whole batch, over all ranks.
        micro_batch_rows: This rank's row numbers, one tensor per micro-batch.
        stand_in: Whether the batch has fewer examples than there are ranks, and none for this one. It then computes
            others' examples with weight zero, because every rank must take part in the gradient exchange, and not
            every model supports an empty batch.
        filled: If micro-batches are filled up to be equal on all ranks, how many examples at the start of each count.
            None if they are not filled up.
    """

    examples: int
    micro_batch_rows: tuple[Tensor, ...]
    stand_in: bool
    filled: tuple[int, ...] | None = None

    @property
    def real_examples(self) -> tuple[int, ...]:
        """How many examples of each micro-batch count."""
        if self.filled is not None:
            return self.filled
        return tuple(0 if self.stand_in else len(rows) for rows in self.micro_batch_rows)


@dataclass(frozen=True, slots=True)
class EqualSplit:
    """How batches are divided if ranks communicate in each forward pass and must therefore run equally many.

    Attributes:
        pipeline: The number of pipeline stages, which need a multiple of that many equal micro-batches per batch; 1
            without a pipeline.
        size: The most examples in a micro-batch, or 0 for the default.
    """

    pipeline: int
    size: int

    def cut_each(self, parts: Sequence[Tensor], rank: int, world: int, largest: int) -> RankStep:
        """Return a rank's part of a batch with several data sets, so that no micro-batch mixes them."""
        steps = [self.cut(part, rank, world, largest) for part in parts]
        rows_by_set, real_by_set = zip(*((step.micro_batch_rows, step.real_examples) for step in steps), strict=True)
        return RankStep(
            examples=sum(step.examples for step in steps),
            micro_batch_rows=tuple(chain(*rows_by_set)),
            stand_in=all(step.stand_in for step in steps),
            filled=tuple(chain(*real_by_set)),
        )

    def cut(self, batch: Tensor, rank: int, world: int, largest: int) -> RankStep:
        """Return a rank's part of a batch, filled up with examples that do not count.

        Args:
            batch: The row numbers of the whole batch, which `world` ranks share.
            largest: The size of the largest batch.
        """
        rank_rows = batch[rank::world]
        stand_in = not len(rank_rows)
        filler_rows = batch if stand_in else rank_rows

        if self.pipeline == 1:
            # Every rank needs as many micro-batches as the rank with the most examples.
            size = self.size or largest
            micro_batch_rows = [] if stand_in else [*rank_rows.split(size)]
            missing = ceil(ceil(len(batch) / world) / size) - len(micro_batch_rows)
            real = [len(rows) for rows in micro_batch_rows] + [0] * missing

            # Repeat the last examples read, because a stream can't go back.
            filler = micro_batch_rows[-1] if micro_batch_rows else filler_rows[:size]
            micro_batch_rows += [filler] * missing
            return RankStep(len(batch), tuple(micro_batch_rows), stand_in, tuple(real))

        # A pipeline needs the same number and size of micro-batches for every batch.
        most_per_rank = ceil(largest / world)
        if self.size:
            per_stage = ceil(most_per_rank / self.size / self.pipeline)
        else:
            per_stage = min(MICRO_BATCHES_PER_STAGE, ceil(most_per_rank / self.pipeline))
        count = per_stage * self.pipeline
        size = ceil(most_per_rank / count)

        filler = filler_rows[-1:].expand(count * size - len(rank_rows))
        real = tuple(min(max(len(rank_rows) - size * number, 0), size) for number in range(count))
        return RankStep(len(batch), torch.cat([rank_rows, filler]).split(size), stand_in, real)


@dataclass(frozen=True, slots=True)
class Schedule:
    """The optimizer steps of a job on one rank: of each batch, rank r takes [r::world].

    If train.steps is set, the last epoch may be incomplete.

    Attributes:
        ranks: Gives this rank's number and the world size. Ranks that share one model take the same examples and
            count as one.
        done: The number of completed steps. The schedule starts after them.
        sampler: Assigns rows to batches. By default, every example is used once per epoch.
        sets: The task's data sets, if it has several. Each micro-batch then has examples of only one, because their
            shapes may differ; the sum is the same.
        avoid_single_examples: Whether no example may be alone, because BatchNorm has no variance for one. Then a single
            last example is added to the previous batch or micro-batch, and a batch uses only as many ranks as get at
            least two.
        equal_split: How to divide batches for a split model.
        repeated_steps: The steps of each epoch in this job, if `auto` plans them; otherwise 0.
        skipped: The steps of the same passes that earlier rounds have taken.
    """

    job: Job
    examples: int
    ranks: Ranks
    done: int = 0
    sampler: Sampler | None = None
    sets: Sets | None = None
    avoid_single_examples: bool = False
    equal_split: EqualSplit | None = None
    repeated_steps: int = 0
    skipped: int = 0

    def __post_init__(self) -> None:
        if self.avoid_single_examples and 1 in (self.examples, self.job.train.batch_size, self.job.train.micro_batch):
            raise OperatorError(
                "the model's BatchNorm needs two examples at a time to train, and this job has one: give it a "
                "train.batch_size and a train.micro_batch of 2 or more, and a client 2 examples, or use GroupNorm"
            )

    @property
    def steps(self) -> int:
        """Total number of steps, including completed ones."""
        return self.job.train.steps or self.job.train.epochs * (self.repeated_steps or self.steps_per_pass)

    @property
    def passes(self) -> float:
        """How often the job passes over the data in each epoch."""
        return self.repeated_steps / self.steps_per_pass if self.repeated_steps else 1

    @property
    def _sampler(self) -> Sampler:
        return self.sampler or Once(self.job, self.examples)

    @property
    def steps_per_pass(self) -> int:
        """The number of steps in a pass, which is one less if a single last example joins the previous batch."""
        merges_last_batch = (
            self.avoid_single_examples
            and isinstance(self._sampler, Pass)
            and not self.job.train.drop_last
            and self.examples % self.job.train.batch_size == 1
        )
        return self._sampler.steps - 1 if merges_last_batch else self._sampler.steps

    def __iter__(self) -> Iterator[RankStep]:
        """Yield this rank's part of each remaining step."""
        return map(self._rank_step, islice(self._remaining_batches(), self.steps - self.done))

    def starting_at(self, position: int) -> Schedule:
        """Return the same schedule for a stream that continues at this position."""
        return replace(self, sampler=InOrder(self.job, self.examples, start=position))

    def position_after(self, steps: int) -> int:
        """Return the position of a stream after this number of steps, at least one, including completed ones."""
        last_batch = next(replace(self, done=steps - 1)._remaining_batches())
        return int(last_batch[-1]) + 1

    def _remaining_batches(self) -> Iterator[Tensor]:
        """Yield the rows of each batch after the completed ones, without end."""
        if isinstance(self._sampler, InOrder):  # its first epoch may have fewer batches
            return islice(self._batches_from(0, 0), self.done, None)
        return self._batches_from(*divmod(self.skipped + self.done, self.steps_per_pass))

    def _batches_from(self, first_epoch: int, first_batch: int) -> Iterator[Tensor]:
        yield from self._batches_of(first_epoch, first_batch)
        for epoch in count(first_epoch + 1):
            yield from self._batches_of(epoch)

    def _batches_of(self, epoch: int, first_batch: int = 0) -> Iterator[Tensor]:
        batches = self._merge_single_example(self._sampler.batches(epoch, first_batch))
        for number, batch in enumerate(batches, first_batch + 1):
            if number == 1 and self._must_swap:
                batch = self._swapped(batch, epoch)
            is_short = number == self._sampler.steps and len(batch) < self.job.min_rows
            yield self._filled(batch, epoch) if is_short else batch

    @property
    def _must_swap(self) -> bool:
        train = self.job.train
        if self.sets or isinstance(self._sampler, InOrder):
            return False
        return sets_few_apart(self.examples, train.batch_size, drops_last=train.drop_last, min_rows=self.job.min_rows)

    def _swapped(self, first_batch: Tensor, epoch: int) -> Tensor:
        second = next(self._sampler.batches(epoch, 1), first_batch[:0])
        return swapped_tensor(first_batch, second, self.job.min_rows, self.job.seed)

    def _filled(self, last_batch: Tensor, epoch: int) -> Tensor:
        """Fill a batch with rows of the epoch's first. Alone, its few rows would count many times more than others."""
        if isinstance(self._sampler, InOrder):  # a stream can't go back
            return last_batch
        return torch.cat([last_batch, next(self._sampler.batches(epoch))[len(last_batch) :]])

    def _rank_step(self, batch: Tensor) -> RankStep:
        """Divide this rank's part of a batch into micro-batches, each from one data set."""
        if self.equal_split is not None:
            largest = min(self.job.train.batch_size, self.examples)
            parts = self.sets.by_set(batch) if self.sets else [batch]
            return self.equal_split.cut_each(parts, self.ranks.rank, self.ranks.world, largest)

        rank_rows = self._rank_rows(batch)
        stand_in = not len(rank_rows)
        rows = batch if stand_in else rank_rows
        parts = self.sets.by_set(rows) if self.sets else [rows]
        micro_batch_rows = tuple(
            rows for part in parts for rows in self._micro_batches(part, self.job.train.micro_batch_size)
        )
        return RankStep(len(batch), micro_batch_rows, stand_in)

    def _rank_rows(self, batch: Tensor) -> Tensor:
        """Return this rank's rows of a batch; none if the batch is too small to give it any."""
        rank = self.ranks.rank
        sharing_ranks = self.ranks.world
        if sharing_ranks == 1:
            return batch
        if self.avoid_single_examples:
            sharing_ranks = min(sharing_ranks, len(batch) // 2)
        return batch[rank::sharing_ranks] if rank < sharing_ranks else batch[:0]

    def _merge_single_example(self, batches: Iterator[Tensor]) -> Iterator[Tensor]:
        """Yield the same batches. With `avoid_single_examples`, a single last example joins the previous batch."""
        pending: Tensor | None = None
        for batch in batches:
            if pending is not None and self.avoid_single_examples and len(batch) == 1:
                batch = torch.cat([pending, batch])
                pending = None
            if pending is not None:
                yield pending
            pending = batch
        if pending is not None:
            yield pending

    def _micro_batches(self, indices: Tensor, size: int) -> tuple[Tensor, ...]:
        """Split rows into micro-batches. With `avoid_single_examples`, a single last example joins the previous one."""
        if len(indices) <= size:
            return (indices,)
        parts = indices.split(size)
        if self.avoid_single_examples and len(parts) > 1 and len(parts[-1]) == 1:
            parts = (*parts[:-2], torch.cat(parts[-2:]))
        return parts

    def micro_batch_rows(self) -> Iterator[Tensor]:
        """Yield the micro-batches of all steps, for the loader."""
        return (rows for step in self for rows in step.micro_batch_rows)


@dataclass(frozen=True, slots=True)
class PoissonSchedule:
    """The steps of DP-SGD on one rank: each includes every example with probability `rate`, independently.

    An epoch has as many steps as it has batches. A batch may be empty or larger than batch_size, and is divided into
    micro-batches of at most batch_size.

    Source: Abadi et al. 2016, "Deep Learning with Differential Privacy", section 3, arXiv:1607.00133.

    Attributes:
        key: Determines the batches. It is the same on all ranks, and secret: knowing the examples in a batch would
            defeat the privacy gained by sampling.
        done: The number of completed steps. The schedule starts after them.
    """

    job: Job
    examples: int
    ranks: Ranks
    key: bytes = field(repr=False)
    done: int = 0

    @property
    def steps(self) -> int:
        return self.job.train.steps_over(self.examples)

    @property
    def passes(self) -> float:
        """Always 1, because the privacy ledger is charged by the recipe's epochs."""
        return 1

    @property
    def rate(self) -> float:
        return min(1.0, self.job.train.batch_size / self.examples)

    def __iter__(self) -> Iterator[RankStep]:
        ranks = self.ranks
        for number in range(self.done, self.steps):
            batch = self._batch(number)
            rank_rows = batch[ranks.rank :: ranks.world]
            micro_batch_rows = rank_rows.split(self.job.train.micro_batch_size) if len(rank_rows) else ()
            yield RankStep(len(batch), micro_batch_rows, stand_in=False)

    def _batch(self, number: int) -> Tensor:
        """Draw the row numbers of step `number`."""
        if self.job.train.batch_size >= self.examples:
            return torch.arange(self.examples)

        # A uniform 64-bit number is below this with probability batch_size / examples.
        threshold = np.uint64((self.job.train.batch_size << 64) // self.examples)
        is_included = SecureRandom(self.key, number).words(self.examples) < threshold
        return torch.from_numpy(np.flatnonzero(is_included))

    def micro_batch_rows(self) -> Iterator[Tensor]:
        """Yield the micro-batches of all steps, for the loader."""
        return (rows for step in self for rows in step.micro_batch_rows)


def load(
    dataset: Dataset[Any],
    micro_batch_rows: Iterable[Tensor],
    *,
    collate: Callable[[list[Any]], Any] | None = None,
    workers: int = 0,
    seed: int = 0,
    new_draws: bool = False,
    pin: bool = False,
    ragged: bool = False,
) -> Iterator[Any]:
    """Yield (input, target) for each tensor of row numbers in `micro_batch_rows`, in order.

    Named `Sets` (those with `adds_set_names`) yield ((name, input), (name, target)), with the name of the data set.

    This uses no global random numbers, so that dropout does not depend on the number of batches; torch's loader would
    otherwise draw a seed at each start.

    Args:
        collate: Combines a list of examples to a batch. By default, that of the data set's DataLoader does, or
            they are stacked.
        workers: The number of loader processes; 0 loads in this process.
        seed: Seeds the loader's processes.
        new_draws: Whether the data set's own generators follow that seed too. Otherwise every loader process draws the
            same numbers each time, as test data should.
        pin: Return tensors in pinned memory, for faster copies to a GPU.
        ragged: Yield a list of pairs instead: one, or one for each example if their shapes differ.
    """
    if collate is None and (settings := loader_settings(dataset)):
        collate = settings.collate
    if isinstance(dataset, Stream):
        dataset.rewind()
    if isinstance(dataset, StreamReader):  # its place would be lost with a loader process
        workers = 0
    adds_set_names = isinstance(dataset, Sets) and dataset.adds_set_names

    # A data set made of tensors is indexed directly, which is much faster than torch's loader.
    rows_at_once = row_reader(dataset) if collate is None else None
    if rows_at_once is not None:
        for rows in micro_batch_rows:
            pair = as_pair(rows_at_once(rows))
            if pin:
                pair = pinned(pair)
            if isinstance(dataset, Sets) and adds_set_names:
                pair = _with_set_name(dataset.name_of(rows), pair)
            yield [pair] if ragged else pair
        return

    if workers:
        require_shared_memory("which the task's `workers` need")
    loader = DataLoader(
        dataset,
        batch_sampler=(rows.tolist() for rows in micro_batch_rows),  # pyright: ignore[reportArgumentType]: any iterable is taken
        collate_fn=_Collate(collate, named=adds_set_names, ragged=ragged),
        num_workers=workers,
        worker_init_fn=renew_generators if new_draws else None,
        # A new interpreter can't import a data set's class from the task's file.
        multiprocessing_context="fork" if workers and "fork" in get_all_start_methods() else None,
        pin_memory=pin and workers > 0,  # a thread then calls `_Collated.pin_memory`
        generator=torch.Generator().manual_seed(seed),
    )
    for collated in loader:
        pairs = [as_pair(batch, collate) for batch in collated.batches]
        if collate and not workers:  # it may return the stored tensors
            pairs = clone_tensors(pairs)
        if pin and not workers:
            pairs = pinned(pairs)
        yield pairs if ragged else pairs[0]


@dataclass(frozen=True, slots=True)
class _Collated:
    """The batches of one micro-batch. torch's own pinning fails on tensors that are on a GPU, and skips dataclasses."""

    batches: list[Any]

    def pin_memory(self) -> _Collated:
        return _Collated(pinned(self.batches))


@dataclass(frozen=True, slots=True)
class _Collate:
    """Collates examples to a list of batches.

    Attributes:
        inner: The task's `collate`, if it has one.
        named: Whether input and target get the name of their data set.
        ragged: Whether examples of different shapes become one batch each, instead of an error.
    """

    inner: Callable[[list[Any]], Any] | None
    named: bool
    ragged: bool

    def __call__(self, items: Any) -> _Collated:
        batches = [self.inner(items)] if self.inner else self._stack(items)
        if self.named:
            batches = [_with_set_name(items.name, as_pair(batch)) for batch in batches]
        return _Collated(batches)

    def _stack(self, items: Any) -> list[Any]:
        try:
            return [stack(items)]
        except RuntimeError as error:
            shapes_differ = any(phrase in str(error) for phrase in ("equal size", "not resizable"))
            if len(items) == 1 or not shapes_differ:
                raise
            if self.ragged:
                return [stack([item]) for item in items]
            raise OperatorError(
                "the examples of a batch differ in shape: give the task a collate(items) that pads them, or set "
                "train.micro_batch = 1"
            ) from error


def _with_set_name(name: str, pair: tuple[Any, Any]) -> tuple[Any, Any]:
    return (name, pair[0]), (name, pair[1])
