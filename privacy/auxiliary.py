"""The auxiliary block: what is summed in addition to the model, as 64-bit integers with their own masks.

It contains the number of clients, the total weight, whether any update was too large, the metrics as sums and counts,
and the integer tensors of the model. One client's numbers could reveal a lot about it, so they are always masked.

A long block continues with a request for each tensor's range, the statistics of normalization layers, and the high
words of statistics and metrics. A high word is 0 if the low one suffices, so it then reveals nothing.

The parts of a block, in order, with their numbers of words:

    clients, weight, clipped            3
    (sum, count) of each metric         2 per metric; the low words in a long block
    integer tensors                     I
    capped                              1; this part and those below are only in a long block
    checksum of the ring vector         1; only in a scaled round
    request for each tensor's range     T
    low words of the statistics         S
    high words of the statistics        S
    high words of the metrics           2 per metric

    A = elements of the block, I = elements of all integer tensors, T = floating-point tensors, S = statistics
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from typing import NamedTuple

import numpy as np

from murmur.protocol.errors import BadUpdate

from .masks import AUX, Array

METRIC_SCALE = 1 << 20  # fixed point of metric sums and counts: six decimal places
STATISTIC_SCALE = 1 << 40  # fixed point of statistics, whose variances may be tiny
_HEAD = 3  # words at the start of a block: clients, weight, clipped


@dataclass(frozen=True, kw_only=True, slots=True)
class Totals:
    """The block's sums over the clients of a round.

    Attributes:
        clients: The number of clients in the sum.
        weight: The sum of their weights.
        clipped: Not 0 if an update did not fit its range. With differential privacy, the bits of adaptive clipping.
        metrics: The (sum, count) of each metric, by name.
        integers: The summed integer tensors, (I,) int64.
        requests_T: The summed requests for each tensor's range, uint64: see `ranges`. Only in a long block.
        statistics: The summed statistics, (S,) float64. Only in a long block.
        capped: The number of clients whose weight was capped. Only in a long block.
        checksum: The sum of the clients' checksums, modulo 2^64. Only in a scaled round.
    """

    clients: int
    weight: int
    clipped: int
    metrics: dict[str, tuple[float, float]]
    integers: Array
    requests_T: Array = field(default_factory=lambda: np.zeros(0, AUX))
    statistics: Array = field(default_factory=lambda: np.zeros(0))
    capped: int = 0
    checksum: int = 0


class _LongParts(NamedTuple):
    """Views of the parts that only a long block has. They are empty for a short block."""

    capped_1: Array
    checksum: Array
    requests_T: Array
    statistics_low_S: Array
    statistics_high_S: Array
    metrics_high: Array


@dataclass(frozen=True, kw_only=True, slots=True)
class Block:
    """The layout of an auxiliary block.

    Attributes:
        metrics: The names of the metrics, in order.
        integers: I, the number of integer elements.
        clients: The largest cohort whose sum can't wrap; one client's numbers are bounded by 2^63 / clients. A smaller
            number allows larger metrics: 67 million each for the default, 9e11 for ten clients.
        long: Whether this is a long block. Its metrics have a second word, which allows 1e21 and more.
        tensors: T, the number of tensors for whose range a long block has a request.
        statistics: S, the number of statistics in a long block.
        has_checksum: Whether a long block has a word for `scaled.Checksum`.
    """

    metrics: tuple[str, ...] = ()
    integers: int = 0
    clients: int = 1 << 17
    long: bool = False
    tensors: int = 0
    statistics: int = 0
    has_checksum: bool = False

    @property
    def size(self) -> int:
        """A, the elements of the block."""
        if not self.long:
            return self._short_size
        return self._short_size + sum(self._long_sizes)

    @property
    def _short_size(self) -> int:
        return _HEAD + 2 * len(self.metrics) + self.integers

    @property
    def _long_sizes(self) -> tuple[int, ...]:
        """The numbers of words of the `_LongParts`."""
        return 1, int(self.has_checksum), self.tensors, self.statistics, self.statistics, 2 * len(self.metrics)

    @property
    def _integer_span(self) -> slice:
        return slice(self._short_size - self.integers, self._short_size)

    @property
    def _word_limit(self) -> int:
        """The largest magnitude of one client's word with which the cohort's sum still fits into an int64."""
        return ((1 << 63) - 1) // self.clients

    @property
    def _high_unit(self) -> float:
        """The value of a high word's 1: a power of two, so that numbers are split exactly."""
        return 2.0 ** (63 - self.clients.bit_length())

    def encode(
        self,
        *,
        weight: int,
        clipped: int,
        metrics: Mapping[str, tuple[float, float]],
        integers: Array | None = None,
        requests_T: Array | None = None,
        statistics: Array | None = None,
        capped: bool = False,
        checksum: int = 0,
    ) -> Array:
        """Return one client's block, (A,) uint64 in two's complement.

        Args:
            weight: The weight of the client's update.
            clipped: The client's part of `Totals.clipped`, any int64. Their sum may wrap.
            metrics: The (sum, count) of each metric, by name. Missing metrics count as (0, 0); those that the block
                does not contain are not sent.
            integers: Each integer tensor's weight * delta in the layout's order, (I,) int64.
            requests_T: The words of `ranges.request_words`. Only for a long block.
            statistics: The weight * delta of the statistics, (S,). Only for a long block.
            capped: Whether the client's weight was capped. Only for a long block.
            checksum: That of the client's ring vector, below 2^64. Only for a block that has one.

        Raises:
            BadUpdate: A number is not finite, or so large that the sum could wrap. The message names it.
        """
        block = np.zeros(self.size, np.int64)
        block[:_HEAD] = (
            1,  # adds up to the number of clients
            _check_range(weight, self._word_limit, "the weight"),
            clipped,
        )
        self._write_metrics(block, metrics)
        self._write_integers(block, integers)
        if self.long:
            parts = self._long_parts(block)
            parts.capped_1[:] = capped
            parts.checksum.view(AUX)[:] = checksum
            parts.requests_T.view(AUX)[:] = 0 if requests_T is None else requests_T
            self._write_statistics(parts, statistics)
        return block.view(AUX)

    def decode(self, sum_A: Array) -> Totals:
        """Return the totals in an unmasked sum of blocks, (A,) uint64.

        This reverses `encode`: it joins high and low words and removes the fixed-point scales. The caller checks that
        `Totals.clients` is the expected number.
        """
        if sum_A.shape != (self.size,) or sum_A.dtype != AUX:
            raise ValueError(f"expected ({self.size},) uint64, got {sum_A.shape} {sum_A.dtype}")
        block = sum_A.view(np.int64)
        parts = self._long_parts(block)

        scaled_metrics = block[_HEAD : self._integer_span.start]
        if self.long:
            scaled_metrics = scaled_metrics + parts.metrics_high * self._high_unit
        pairs = scaled_metrics.reshape(-1, 2) / METRIC_SCALE
        metrics = {name: (float(total), float(count)) for name, (total, count) in zip(self.metrics, pairs, strict=True)}

        clients, weight, clipped = block[:_HEAD]
        return Totals(
            clients=int(clients),
            weight=int(weight),
            clipped=int(clipped),
            metrics=metrics,
            integers=block[self._integer_span].copy(),
            requests_T=parts.requests_T.view(AUX).copy(),
            statistics=(parts.statistics_low_S + parts.statistics_high_S * self._high_unit) / STATISTIC_SCALE,
            capped=int(parts.capped_1.sum()),
            checksum=int(parts.checksum.view(AUX).sum()),
        )

    def _write_metrics(self, block: Array, metrics: Mapping[str, tuple[float, float]]) -> None:
        """Write each metric's sum and count in fixed point: as one word, or in a long block as a low and a high one."""
        limit = self._word_limit
        first_high_word = self.size - 2 * len(self.metrics)
        for i, name in enumerate(self.metrics):
            pair = metrics.get(name, (0.0, 0.0))
            for j, (value, component) in enumerate(zip(pair, ("sum", "count"), strict=True)):
                if not math.isfinite(value):
                    raise BadUpdate(f"the {component} of the metric {name!r} is {value}", metric=name)

                label = f"the {component} of the metric {name!r}"
                offset = 2 * i + j
                low = round(value * METRIC_SCALE)
                if self.long:
                    high = round(low / self._high_unit)
                    low -= high * int(self._high_unit)
                    block[first_high_word + offset] = _check_range(high, limit, label)
                block[_HEAD + offset] = _check_range(low, limit, label)

    def _write_integers(self, block: Array, integers: Array | None) -> None:
        """Write the elements of the model's integer tensors; raise BadUpdate for one with which the sum could wrap."""
        if integers is None:
            integers = np.zeros(0, np.int64)
        if integers.shape != (self.integers,) or integers.dtype != np.int64:
            raise ValueError(f"expected ({self.integers},) int64, got {integers.shape} {integers.dtype}")
        if not self.integers:
            return

        limit = self._word_limit
        too_large = (integers > limit) | (integers < -limit)
        if too_large.any():
            index = int(np.argmax(too_large))
            raise BadUpdate(f"integer element {index} of the update is too large: at most {limit} fits", element=index)
        block[self._integer_span] = integers

    def _write_statistics(self, parts: _LongParts, statistics: Array | None) -> None:
        """Write each statistic in fixed point, as high * `_high_unit` + low."""
        if not self.statistics:
            return

        scaled_S = np.zeros(self.statistics) if statistics is None else statistics * STATISTIC_SCALE
        if not (np.abs(scaled_S) < self._word_limit // 2 * self._high_unit).all():
            raise BadUpdate("a buffer of the model is too large to be summed: scale the inputs")
        parts.statistics_high_S[:] = np.rint(scaled_S / self._high_unit)
        parts.statistics_low_S[:] = np.rint(scaled_S - parts.statistics_high_S * self._high_unit)

    def _long_parts(self, block: Array) -> _LongParts:
        edges = accumulate(self._long_sizes, initial=self._short_size)
        return _LongParts(*(block[start:stop] for start, stop in pairwise(edges)))


def _check_range(value: int, limit: int, label: str) -> int:
    """Return the value; raise BadUpdate if its magnitude exceeds the limit."""
    if not -limit <= value <= limit:
        raise BadUpdate(f"{label} is too large to be summed: {value} of at most {limit}")
    return value
