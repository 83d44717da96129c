"""The auxiliary block: what is summed in addition to the model, as 64-bit integers with their own masks.

It contains the number of clients, the total weight, the number of clipped values, the metrics as sums and counts, and
the integer tensors of the model. One client's numbers could reveal a lot about it, so they are always masked.

A long block continues with the clipped values of each tensor, the statistics of normalization layers, and the high
words of statistics and metrics. A high word is 0 if the low one suffices, so it then reveals nothing.

    A = elements of the block, I = elements of all integer tensors, T = floating-point tensors, S = statistics
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field

import numpy as np

from murmur.protocol.errors import BadUpdate

from .masks import AUX, Array

METRIC_SCALE = 1 << 20  # fixed point of metric sums and counts: six decimal places
STATISTIC_SCALE = 1 << 40  # fixed point of statistics, whose variances may be tiny
_HEAD = 3  # clients, weight, clipped


@dataclass(frozen=True, kw_only=True, slots=True)
class Totals:
    """The block's sums over the clients of a round; `metrics` holds (sum, count), `integers` is (I,) int64.

    Only of a long block: clipped_T, (T,) int64; statistics, (S,) float64; capped, clients whose weight was capped.
    """

    clients: int
    weight: int
    clipped: int
    metrics: dict[str, tuple[float, float]]
    integers: Array
    clipped_T: Array = field(default_factory=lambda: np.zeros(0, np.int64))
    statistics: Array = field(default_factory=lambda: np.zeros(0))
    capped: int = 0


@dataclass(frozen=True, kw_only=True, slots=True)
class Block:
    """The layout of the block: its metrics, the number of integer elements, and the maximum number of clients.

    clients: the largest cohort whose sum can't wrap; one client's numbers are bounded by 2^63 / clients. A smaller
    number allows larger metrics: 67 million each for the default, 9e11 for ten clients.
    long: metrics have a second word, which allows 1e21 and more; T = tensors and S = statistics follow.
    """

    metrics: tuple[str, ...] = ()
    integers: int = 0
    clients: int = 1 << 17
    long: bool = False
    tensors: int = 0
    statistics: int = 0

    @property
    def size(self) -> int:
        """A, the elements of the block."""
        return self._short + (1 + self.tensors + 2 * self.statistics + 2 * len(self.metrics) if self.long else 0)

    @property
    def _short(self) -> int:
        return _HEAD + 2 * len(self.metrics) + self.integers

    @property
    def _base(self) -> float:
        """The value of a high word's 1: a power of two, so that numbers are split exactly."""
        return 2.0 ** (63 - self.clients.bit_length())

    def encode(
        self,
        *,
        weight: int,
        clipped: int,
        metrics: Mapping[str, tuple[float, float]],
        integers: Array | None = None,
        clipped_T: Array | None = None,
        statistics: Array | None = None,
        capped: bool = False,
    ) -> Array:
        """One client's block, (A,) uint64 in two's complement.

        metrics: (sum, count) by name. Missing metrics count as (0, 0); those that the block does not contain are not
        sent.
        integers: (I,) int64, each tensor's weight * delta in the layout's order.
        clipped_T, statistics, capped: for a long block, as in `Totals`; statistics are weight * delta.
        Raises BadUpdate, naming the cause, for a number that is not finite or so large that the sum could wrap.
        """
        limit = ((1 << 63) - 1) // self.clients
        block = np.zeros(self.size, np.int64)
        block[:_HEAD] = (
            1,
            _bounded(weight, limit, "the weight"),
            _bounded(clipped, limit, "the count of clipped values"),
        )
        for i, name in enumerate(self.metrics):
            for j, (value, what) in enumerate(zip(metrics.get(name, (0.0, 0.0)), ("sum", "count"), strict=True)):
                if not math.isfinite(value):
                    raise BadUpdate(f"the {what} of the metric {name!r} is {value}", metric=name)
                low = round(value * METRIC_SCALE)
                about = f"the {what} of the metric {name!r}"
                if self.long:
                    high = round(low / self._base)
                    low -= high * int(self._base)
                    block[self.size - 2 * (len(self.metrics) - i) + j] = _bounded(high, limit, about)
                block[_HEAD + 2 * i + j] = _bounded(low, limit, about)
        if integers is None:
            integers = np.zeros(0, np.int64)
        if integers.shape != (self.integers,) or integers.dtype != np.int64:
            raise ValueError(f"expected ({self.integers},) int64, got {integers.shape} {integers.dtype}")
        if self.integers:
            beyond = (integers > limit) | (integers < -limit)
            if beyond.any():
                at = int(np.argmax(beyond))
                raise BadUpdate(f"integer element {at} of the update is too large: at most {limit} fits", element=at)
            block[self._short - self.integers : self._short] = integers
        if self.long:
            capped_1, counts_T, low_S, high_S, _ = self._long_parts(block)
            capped_1[:], counts_T[:] = capped, 0 if clipped_T is None else clipped_T
            scaled_S = np.zeros(self.statistics) if statistics is None else statistics * STATISTIC_SCALE
            if not (np.abs(scaled_S) < limit // 2 * self._base).all():
                raise BadUpdate("a buffer of the model is too large to be summed: scale the inputs")
            high_S[:] = np.rint(scaled_S / self._base)
            low_S[:] = np.rint(scaled_S - high_S * self._base)
        return block.view(AUX)

    def decode(self, sum_A: Array) -> Totals:
        """The totals in an unmasked sum of blocks, (A,) uint64. The caller checks `clients`."""
        if sum_A.shape != (self.size,) or sum_A.dtype != AUX:
            raise ValueError(f"expected ({self.size},) uint64, got {sum_A.shape} {sum_A.dtype}")
        block = sum_A.view(np.int64)
        capped_1, clipped_T, low_S, high_S, high = self._long_parts(block)
        low = block[_HEAD : self._short - self.integers]
        pairs = (low + high * self._base if self.long else low).reshape(-1, 2) / METRIC_SCALE
        return Totals(
            clients=int(block[0]),
            weight=int(block[1]),
            clipped=int(block[2]),
            metrics={name: (float(s), float(c)) for name, (s, c) in zip(self.metrics, pairs, strict=True)},
            integers=block[self._short - self.integers : self._short].copy(),
            clipped_T=clipped_T.copy(),
            statistics=(low_S + high_S * self._base) / STATISTIC_SCALE,
            capped=int(capped_1.sum()),
        )

    def _long_parts(self, block: Array) -> list[Array]:
        """Views of capped, clipped_T, low and high words of statistics, and high words of metrics; empty if short."""
        return np.split(block[self._short :], np.cumsum([1, self.tensors, self.statistics, self.statistics]))


def _bounded(value: int, limit: int, what: str) -> int:
    if not -limit <= value <= limit:
        raise BadUpdate(f"{what} is too large to be summed: {value} of at most {limit}")
    return value
