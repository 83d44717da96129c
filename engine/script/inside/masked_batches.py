"""Changes the batches of a script's masked training, so that its sums show no single row or site.

With 321 rows and batches of 32, an epoch's last step would be one patient with the weight of 32. And a sampler with a
seed of its own, as Trainer has, would give the same update in a run with another seed and other sites.
"""

from collections.abc import Callable, Iterator, Sized
from contextlib import ExitStack
from copy import copy
from typing import Any

import torch
from torch.utils.data import BatchSampler, DistributedSampler, RandomSampler, SubsetRandomSampler

from ...compute.randomness import derive_seed
from ...data.shuffling import permutation
from .pass_orders import samplers_of
from .patches import Patch

Batches = Iterator[list[Any]]


class MaskedBatches:
    """Wraps each `BatchSampler` from the script's start on, because a trainer may begin its epoch before its round.

    Attributes:
        has_filled: Whether it has made a batch longer.
    """

    def __init__(self, stack: ExitStack) -> None:
        self.has_filled = False
        self._min_rows = 0
        self._seed = 0
        self._examples = 0
        self._processes = 1
        self._named: list[object] = []
        stack.enter_context(Patch.BATCHES.replaced_by(self._batches))

    def watch(self, loader: object, examples: int, processes: int) -> None:
        """Take note of the training data. Any other loader with as many examples counts too."""
        self._named = [*samplers_of(loader)]
        self._examples = examples
        self._processes = processes

    def follow(self, min_rows: int, seed: int) -> None:
        """Use a job's `min_rows`, of which 0 changes nothing, and its run's seed."""
        self._min_rows = min_rows
        self._seed = seed

    def _batches(self, iterate: Callable[[BatchSampler], Batches], sampler: BatchSampler) -> Batches:
        """Fill a short last batch of the training data with rows of the first. The loader keeps its length."""
        first: list[Any] = []
        for batch in iterate(self._in_order_of_run(sampler)):
            first = first or batch
            if len(batch) < len(first) and 0 < len(batch) * self._processes_sharing(sampler) < self._min_rows:
                self.has_filled = True
                batch = [*batch, *first[len(batch) :]]
            yield batch

    def _in_order_of_run(self, sampler: BatchSampler) -> BatchSampler:
        """Return a copy whose random order depends on the run's seed too, or else the sampler."""
        inner: Any = sampler.sampler
        is_random = isinstance(inner, RandomSampler | SubsetRandomSampler) or (
            isinstance(inner, DistributedSampler) and inner.shuffle
        )
        if not is_random or not self._processes_sharing(sampler) or len(inner) > self._examples:
            return sampler

        rows = [*inner]
        reordered = copy(sampler)
        reordered.sampler = [rows[place] for place in permutation(len(rows), derive_seed("rows", self._seed)).tolist()]
        return reordered

    def _processes_sharing(self, sampler: BatchSampler) -> int:
        """Return how many processes share the batches of a masked training; 0 if the sampler is for anything else."""
        if not self._min_rows or not torch.is_grad_enabled():
            return 0
        rows = len(sampler.sampler) if isinstance(sampler.sampler, Sized) else 0
        if rows != self._examples and abs(rows * self._processes - self._examples) < self._processes:
            return self._processes
        return int(rows == self._examples or any(sampler is named for named in self._named))
