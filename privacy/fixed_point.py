"""Updates as integers: fixed-point numbers in a ring of 16 to 48 bits, wide enough that a sum can't wrap.

A value is clipped, multiplied by its client's weight and by a common scale, and rounded. Negative numbers use two's
complement, so sums need no special treatment. Arithmetic is modulo 2^32 or 2^64. The ring's size divides that, so the
top bytes can be dropped at any time, as they are in uploads. docs/secure-aggregation.md explains the scale.

    K = clients in the cohort, D = elements of the update, R = bits of the ring, B = bits of one value with its sign
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, NotRequired, Protocol, TypedDict, Unpack

import numpy as np

from murmur.protocol.errors import BadUpdate, SumTooLarge
from murmur.protocol.recipe_sections import ring_room
from murmur.protocol.system.threads import in_order
from murmur.protocol.wire import ring_dtype

from .masks import CHUNK, Array, Keystream

RING_BITS = 32
WIDE_BITS = 48  # while the clients' weights are unknown: 16 more bits make up for the default max_weight of 2^16
EXACT_BITS = 20  # with this many bits per value, the error of rounding to nearest is negligible for training
_NOISE = np.dtype("<u2")
_ONE = 1 << 16  # scale of the random numbers for rounding


class Bounds(TypedDict):
    """Numeric bounds that all clients of a round share, as keyword arguments of the functions below.

    n: clients in the cohort. total_weight: upper bound of the sum of their weights; 0 if only max_weight bounds each.
    """

    clip_value: float
    max_weight: int
    n: int
    ring_bits: NotRequired[int]
    total_weight: NotRequired[int]


def value_bits(n_clients: int, ring_bits: int = RING_BITS) -> int:
    """B, the bits of one value: B = R - ceil(log2(K + 1)), so that the sum of K values fits into R bits."""
    return ring_room(n_clients, ring_bits)


def scale(clip_value: float, max_weight: int, n: int, ring_bits: int = RING_BITS, total_weight: int = 0) -> float:
    """Ring units for a weighted delta of 1.

    Without a bound on the weights' sum, the largest weighted delta, clip_value * max_weight, becomes 2^(B-1) - 1. With
    one, clip_value * total_weight becomes 2^(R-1) - 1 - K: the largest sum plus half a unit of rounding per client.
    The rounding error of one client's weighted delta is at most half a unit, `0.5 / scale`, so the bounds should be
    close to the actual values.
    """
    if total_weight:
        return ((1 << (ring_bits - 1)) - 1 - n) / (clip_value * total_weight)
    return ((1 << (value_bits(n, ring_bits) - 1)) - 1) / (clip_value * max_weight)


def weight_bound(total: int, summed: Collection[str], cohort: Collection[str], max_weight: int) -> int:
    """A bound on the sum of a cohort's weights, derived from an earlier sum; 0 if max_weight is as good.

    total: weight of the updates of the clients `summed`. If the cohort is a subset of these, the bound is a quarter
    higher, because their weights hardly change; otherwise four times as high. It is a power of two, because clients
    receive it and the exact number would reveal the total weight of the others.
    """
    if not total or max_weight == 1:
        return 0
    quarters = 5 if set(cohort) <= set(summed) else 16
    expected = -(-total * max(len(cohort), len(summed)) * quarters // (4 * len(summed)))
    bound = 1 << (expected - 1).bit_length()
    return bound if bound < max_weight << len(cohort).bit_length() else 0


class Encoder(Protocol):
    """Converts pieces of one update to ring words: `Quantizer` or `dp.ring.DpQuantizer`."""

    def quantize(self, values: Array, out: Array, position: int = 0) -> None: ...


class Quantizer:
    """Converts pieces of one update to ring words. It reuses its buffers, so each thread needs its own.

    rounding: 32 bytes, a key used only for this purpose. Values with fewer than 20 bits are rounded up or down at
    random, so that their expectation is exact; rounding to nearest would always lose values below half a unit.
    Raises BadUpdate for a weight outside 0 .. max_weight and, in `quantize`, for a value that is not finite, naming its
    position in the whole update.
    """

    def __init__(
        self,
        *,
        weight: int,
        clip_value: float,
        max_weight: int,
        n: int,
        ring_bits: int = RING_BITS,
        total_weight: int = 0,
        rounding: bytes = b"",
    ) -> None:
        if not 0 <= weight <= max_weight:
            raise BadUpdate(f"the update's weight is {weight}, and must be from 0 to {max_weight}", weight=weight)
        self._factor = weight * scale(clip_value, max_weight, n, ring_bits, total_weight)
        # An update that alone exceeds the sum's bound must not wrap; the server detects it in the total weight.
        self._clip = clip_value * min(1.0, total_weight / weight) if total_weight and weight else clip_value
        self._work = np.empty(CHUNK, np.float64)
        self._noise: Keystream | None = None
        if needs_rounding(n, ring_bits):
            self._noise = Keystream(rounding)
            self._random = np.empty(CHUNK, _NOISE)
            self._drawn = np.empty(CHUNK, np.float64)

    def quantize(self, values: Array, out: Array, position: int = 0) -> None:
        """Write the words of a piece, (m,) float32 or float64, into `out`, (m,) of `ring_dtype`.

        position: of the first value in the whole update.
        """
        for first in range(0, len(values), CHUNK):
            self._piece(values[first : first + CHUNK], out[first : first + CHUNK], position + first)

    def _piece(self, values: Array, out: Array, position: int) -> None:
        _count_clipped(values, self._clip, position)
        # In float64, the error of bound and product is far below half a unit, so nothing exceeds 2^(B-1) - 1. In
        # float32, the bound itself could exceed clip_value by several units.
        work = self._work[: len(values)]
        work[...] = values
        np.clip(work, -self._clip, self._clip, out=work)
        np.multiply(work, self._factor, out=work)
        if self._noise is None:
            np.rint(work, out=work)
        else:
            drawn = self._drawn[: len(values)]
            random = self._random[: len(values)]
            self._noise.seek(position * _NOISE.itemsize)
            self._noise.into(random.view(np.uint8).data)
            np.add(random, 0.5, out=drawn)
            np.multiply(drawn, 1 / _ONE, out=drawn)  # in (0, 1), with the mean 1/2
            np.add(work, drawn, out=work)
            np.floor(work, out=work)
        out.view(f"<i{out.itemsize}")[...] = work


def needs_rounding(n: int, ring_bits: int) -> bool:
    """Whether values have so few bits that they are rounded at random."""
    return value_bits(n, ring_bits) < EXACT_BITS


def chunks(values_D: Iterable[Array], dim: int) -> Iterator[tuple[int, Array]]:
    """An update of D = dim elements in vectors of CHUNK elements with their positions, for pieces of any size.

    Vectors within one piece are views. Raises BadUpdate if the pieces do not have D elements in total; what was yielded
    before is then useless.
    """
    parts: list[Array] = []
    position = 0
    filled = 0
    for values in values_D:
        if position + filled + len(values) > dim:
            raise BadUpdate(f"the update has more than the {dim} elements of its layout")
        while len(values):
            part = values[: CHUNK - filled]
            parts.append(part)
            filled = filled + len(part)
            values = values[len(part) :]
            if filled == CHUNK:
                yield position, _joined(parts)
                position = position + CHUNK
                filled = 0
                parts = []
    if position + filled < dim:
        raise BadUpdate(f"the update has {position + filled} elements, its layout has {dim}")
    if filled:
        yield position, _joined(parts)


def _joined(parts: Sequence[Array]) -> Array:
    return parts[0] if len(parts) == 1 else np.concatenate(parts)


def quantize(values_D: Array, *, weight: int, rounding: bytes = b"", **bounds: Unpack[Bounds]) -> Array:
    """One whole update as ring words: (D,) float32 or float64 to (D,) of `ring_dtype`; see `Quantizer`."""
    words_D = np.empty(len(values_D), ring_dtype(bounds.get("ring_bits", RING_BITS)))
    Quantizer(weight=weight, rounding=rounding, **bounds).quantize(values_D, words_D)
    return words_D


def count_clipped(values: Array, clip_value: float, *, start: int = 0) -> int:
    """Number of values that exceed clip_value; raises BadUpdate for one that is not finite.

    start: position of the first value in the whole update, for the message and the fact `element`.
    """
    pieces = range(0, len(values), CHUNK)
    return sum(_count_clipped(values[i : i + CHUNK], clip_value, start + i) for i in pieces)


def decode(
    sum_D: Array, *, clip_value: float, max_weight: int, n: int, ring_bits: int = RING_BITS, total_weight: int = 0
) -> Array:
    """The sum of the weighted deltas, (D,) float64, from the unmasked sum of the ring words, (D,).

    n: clients in the cohort, not in the sum. Bits above the ring's are ignored.
    """
    unused = 8 * sum_D.itemsize - ring_bits  # shifting left and back moves the sign to the ring's top bit
    signed = (sum_D << sum_D.dtype.type(unused) if unused else sum_D).view(f"<i{sum_D.itemsize}")
    return signed * (1.0 / (scale(clip_value, max_weight, n, ring_bits, total_weight) * (1 << unused)))


def mean(sum_D: Array, *, weight: int, dtype: Any = np.float64, threads: int = 0, **bounds: Unpack[Bounds]) -> Array:
    """The weighted mean, (D,) of `dtype`, from the unmasked sum; computed in float64, piece by piece.

    A float32 mean overwrites the sum to save memory.

    weight: the sum of the weights, from the auxiliary block. Raises SumTooLarge if the sum may have wrapped, because
    the weights add up to more than `total_weight`.
    """
    limit = bounds.get("total_weight", 0)
    if limit and weight > limit:
        raise SumTooLarge(
            f"the weights add up to {weight}, {limit} were expected at most: the sum may have left the ring, and the "
            "next attempt is made without that bound"
        )
    mean_D = sum_D.view(dtype)[: len(sum_D)] if dtype == np.float32 else np.empty(len(sum_D), dtype)
    if len(sum_D) <= CHUNK or mean_D.itemsize < sum_D.itemsize:  # a narrower mean overwrites earlier pieces
        threads = 1

    def work(first: int) -> None:
        piece = decode(sum_D[first : first + CHUNK], **bounds)
        np.divide(piece, weight, out=piece)
        mean_D[first : first + CHUNK] = piece

    for _ in in_order(lambda: work, range(0, len(sum_D), CHUNK), threads=threads):
        pass
    return mean_D


def rounding_error(mean_D: Array, *, weight: int, summed: int, **bounds: Unpack[Bounds]) -> float:
    """Deviation of the mean's rounding error, relative to the root mean square of the mean; 0 for an update of zeros.

    Each of the `summed` clients rounds to nearest or at random, with a variance of 1/12 or 1/6 units on average.
    """
    size = float(np.linalg.norm(mean_D)) / max(len(mean_D), 1) ** 0.5
    variance = 1 / 6 if needs_rounding(bounds["n"], bounds.get("ring_bits", RING_BITS)) else 1 / 12
    return (summed * variance) ** 0.5 / (scale(**bounds) * weight * size) if size else 0.0


def _count_clipped(values: Array, clip_value: float, start: int) -> int:
    if values.dtype not in (np.float32, np.float64) or values.ndim != 1:
        raise ValueError(f"an update is a vector of float32 or float64, not {values.ndim} dimensions of {values.dtype}")
    if not len(values):
        return 0
    largest: Any = max(-values.min(), values.max())  # NaN if any value is
    if not np.isfinite(largest):
        element = start + int(np.argmin(np.isfinite(values)))
        raise BadUpdate(f"element {element} of the update is {values[element - start]}", element=element)
    if largest <= clip_value:
        return 0
    return int(np.count_nonzero(np.abs(values) > clip_value))
