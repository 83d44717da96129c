"""Samplers that draw only a site's share, for loaders whose own sampler knows the rows of the whole data set."""

from collections.abc import Iterator, Sized
from itertools import chain, islice, repeat
from typing import Any

import torch
import torch.distributed as dist
from torch.utils.data import Sampler

from ...compute.devices import current_device
from ...compute.randomness import seeded
from .torchrun import group_size


class ShareSampler(Sampler[Any]):
    """The draws of a sampler that are in the share. Each epoch has equally many, because schedules count them."""

    def __init__(self, sampler: Any, rows: frozenset[int]) -> None:
        self.whole = sampler
        self.rows = rows
        self._length = self._count() if isinstance(sampler, Sized) else None

    def __iter__(self) -> Iterator[Any]:
        if self._length is None:
            return self._draw()
        passes = (self._draw() for _ in repeat(None))
        return islice(chain.from_iterable(passes), self._length)

    def __len__(self) -> int:
        return len(self.whole) if self._length is None else self._length

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or name == "whole":  # not set yet in a copy
            raise AttributeError(name)
        return getattr(self.whole, name)  # such as `set_epoch`

    def _draw(self) -> Iterator[Any]:
        return (row for row in self.whole if int(row) in self.rows)

    def _count(self) -> int:
        with seeded(seed=0, device=current_device()):
            count = torch.tensor(sum(1 for _ in self._draw()))
        if group_size() > 1:  # DDP needs equally many steps in all processes
            dist.all_reduce(count, op=dist.ReduceOp.MIN)
        return int(count)


class ShareBatchSampler(ShareSampler):
    """The same for a sampler of batches. Consecutive batches are joined until they have the size of one."""

    def _draw(self) -> Iterator[list[int]]:
        joined: list[int] = []
        for batch in self.whole:
            joined += [row for row in batch if int(row) in self.rows]
            if joined and len(joined) >= len(batch):
                yield joined[: len(batch)]
                joined = joined[len(batch) :]
        if joined:
            yield joined
