"""Updates as integers: fixed-point numbers in a ring of 16 to 48 bits, wide enough that a sum can't wrap.

A value is clipped, multiplied by its client's weight and by a common scale, and rounded. Negative numbers use two's
complement, so sums need no special treatment. Arithmetic is modulo 2^32 or 2^64. The ring's size divides that, so the
top bytes can be dropped at any time, as they are in uploads. docs/reference/secure-aggregation.md explains
the scale. An update with a clipped value is never sent: see `ranges`.

    K = clients in the cohort, D = elements of the update, R = bits of the ring, B = bits of one value with its sign
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NotRequired, Protocol, TypedDict, Unpack

import numpy as np
from numpy.typing import DTypeLike

from murmur.protocol.errors import BadUpdate, SumTooLarge
from murmur.protocol.recipes.privacy import ring_room
from murmur.protocol.system.threads import in_order
from murmur.protocol.wire import ring_dtype

from .masks import CHUNK, Array, Keystream

RING_BITS = 32
WIDE_BITS = 48  # while the clients' weights are unknown: 16 more bits make up for the default max_weight of 2^16
SCALED_BITS = 16  # with a scale for each tensor: see `scaled`
EXACT_BITS = 20  # with this many bits per value, the error of rounding to nearest is negligible for training
_NOISE = np.dtype("<u2")  # type of the random numbers for rounding
_NOISE_RANGE = 1 << 16  # they are below this


class Bounds(TypedDict):
    """Numeric bounds that all clients of a round share, as keyword arguments of the functions below.

    Attributes:
        clip_value: The largest magnitude of a value in an update.
        max_weight: The largest weight of an update.
        n: K, the number of clients in the cohort.
        ring_bits: R, the bits of the ring.
        total_weight: An upper bound of the sum of the weights; 0 if only max_weight bounds each.
    """

    clip_value: float
    max_weight: int
    n: int
    ring_bits: NotRequired[int]
    total_weight: NotRequired[int]


def value_bits(n_clients: int, ring_bits: int = RING_BITS) -> int:
    """Return the bits of one value, B = R - ceil(log2(K + 1)), so that the sum of K values fits into R bits."""
    return ring_room(n_clients, ring_bits)


def scale(clip_value: float, max_weight: int, n: int, ring_bits: int = RING_BITS, total_weight: int = 0) -> float:
    """Return the number of ring units that stand for a weighted delta of 1.

    Without a bound on the weights' sum, the largest weighted delta, clip_value * max_weight, becomes 2^(B-1) - 1. With
    one, clip_value * total_weight becomes 2^(R-1) - 1 - K, which leaves space for each client's rounding. Rounding to
    nearest changes one client's weighted delta by at most half a unit, `0.5 / scale`, so the bounds should be close to
    the actual values.
    """
    if total_weight:
        largest_sum = (1 << (ring_bits - 1)) - 1 - n
        return largest_sum / (clip_value * total_weight)
    largest_value = (1 << (value_bits(n, ring_bits) - 1)) - 1
    return largest_value / (clip_value * max_weight)


def weight_bound(total: int, summed: Collection[str], cohort: Collection[str], max_weight: int) -> int:
    """Derive a bound on the sum of a cohort's weights from an earlier sum; return 0 if max_weight is as good.

    The earlier total is scaled up if the cohort is larger. If all its clients were in the earlier sum, the bound is a
    quarter higher, because their weights hardly change; otherwise it is four times as high. It is rounded up to a power
    of two, because clients receive it and the exact number would reveal the total weight of the others.

    Args:
        total: The total weight of the earlier sum; 0 if there is none.
        summed: The clients in the earlier sum.
        cohort: The clients of the next round.
        max_weight: The largest weight of one client.
    """
    if not total or max_weight == 1:
        return 0

    margin_quarters = 5 if set(cohort) <= set(summed) else 16
    clients = max(len(cohort), len(summed))
    expected = -(-total * clients * margin_quarters // (4 * len(summed)))  # division that rounds up
    bound = 1 << (expected - 1).bit_length()  # the next power of two

    implied_by_max_weight = max_weight << len(cohort).bit_length()
    return bound if bound < implied_by_max_weight else 0


class Encoder(Protocol):
    """A converter of pieces of one update to ring words: `Quantizer` or `dp.ring.DpQuantizer`."""

    def quantize(self, values: Array, out: Array, position: int = 0) -> None: ...


class Quantizer:
    """A converter of pieces of one update to ring words. It reuses its buffers, so each thread needs its own.

    Values with fewer than 20 bits are rounded up or down at random, so that their expectation is exact; rounding to
    nearest would always lose values below half a unit. `rounding` is the key for that: 32 bytes that are used for
    nothing else. `weight` multiplies the update, and the other arguments are the round's `Bounds`.

    Raises:
        BadUpdate: The weight is outside 0 .. max_weight. Or, in `quantize`, a value is not finite; the error names its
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
        """Compute the factor from values to ring units and the clipping bound, and allocate buffers for one chunk."""
        if not 0 <= weight <= max_weight:
            raise BadUpdate(f"the update's weight is {weight}, and must be from 0 to {max_weight}", weight=weight)
        self._factor = weight * scale(clip_value, max_weight, n, ring_bits, total_weight)

        self._clip = clip_value
        if total_weight and weight:
            # An update that alone exceeds the sum's bound must not wrap; the server detects it in the total weight.
            self._clip = clip_value * min(1.0, total_weight / weight)

        self._work = np.empty(CHUNK, np.float64)
        self._rounding = RandomRounding(rounding) if needs_rounding(n, ring_bits) else None

    def quantize(self, values: Array, out: Array, position: int = 0) -> None:
        """Write the words of a piece, (m,) float32 or float64, into `out`, (m,) of `ring_dtype`.

        `position` is the index of the piece's first value in the whole update.
        """
        for first in range(0, len(values), CHUNK):
            self._quantize_chunk(values[first : first + CHUNK], out[first : first + CHUNK], position + first)

    def _quantize_chunk(self, values: Array, out: Array, position: int) -> None:
        """Clip, scale and round at most CHUNK values, which start at `position` in the update, into `out`."""
        largest = _largest_magnitude(values, position)

        # In float64, the error of bound and product is far below half a unit, so nothing exceeds 2^(B-1) - 1. In
        # float32, the bound itself could exceed clip_value by several units.
        work = self._work[: len(values)]
        work[...] = values
        if largest > self._clip:
            np.clip(work, -self._clip, self._clip, out=work)
        np.multiply(work, self._factor, out=work)

        if self._rounding is None:
            np.rint(work, out=work)
        else:
            self._rounding.apply(work, position)

        out.view(f"<i{out.itemsize}")[...] = work  # written as signed integers, which gives two's complement


class RandomRounding:
    """Rounds numbers of this dtype up or down at random, so that their expectation is exact. `key` has 32 bytes."""

    def __init__(self, key: bytes, dtype: DTypeLike = np.float64) -> None:
        self._noise = Keystream(key)
        self._random_words = np.empty(CHUNK, _NOISE)
        self._uniform = np.empty(CHUNK, dtype)

    def apply(self, values: Array, position: int) -> None:
        """Round at most CHUNK values in place. The random numbers depend on their position in the update."""
        random_words = self._random_words[: len(values)]
        self._noise.seek(position * _NOISE.itemsize)
        self._noise.into(random_words.view(np.uint8).data)

        uniform = self._uniform[: len(values)]
        uniform[...] = random_words
        np.add(uniform, 0.5, out=uniform)
        np.multiply(uniform, 1 / _NOISE_RANGE, out=uniform)  # in (0, 1), with the mean 1/2
        np.add(values, uniform, out=values)
        np.floor(values, out=values)


def needs_rounding(n: int, ring_bits: int) -> bool:
    """Return whether values have so few bits that they are rounded at random instead of to the nearest unit."""
    return value_bits(n, ring_bits) < EXACT_BITS


def chunks(values_D: Iterable[Array], dim: int) -> Iterator[tuple[int, Array]]:
    """Regroup the pieces of an update of `dim` elements into chunks, and yield each as (position, vector).

    The pieces may have any size. Every chunk but the last has CHUNK elements. A chunk within one piece is a view of it.

    Raises:
        BadUpdate: The pieces do not have `dim` elements in total. What was yielded before is then useless.
    """
    parts: list[Array] = []  # of the chunk that is being filled
    position = 0  # of that chunk in the update
    buffered_elements = 0
    for values in values_D:
        if position + buffered_elements + len(values) > dim:
            raise BadUpdate(f"the update has more than the {dim} elements of its layout")
        while len(values):
            part = values[: CHUNK - buffered_elements]
            parts.append(part)
            buffered_elements = buffered_elements + len(part)
            values = values[len(part) :]
            if buffered_elements == CHUNK:
                yield position, _concatenate(parts)
                position = position + CHUNK
                buffered_elements = 0
                parts = []

    if position + buffered_elements < dim:
        raise BadUpdate(f"the update has {position + buffered_elements} elements, its layout has {dim}")
    if buffered_elements:
        yield position, _concatenate(parts)


def with_positions(pieces: Iterable[Array]) -> Iterator[tuple[int, Array]]:
    """Yield each piece of a vector after the position of its first element."""
    position = 0
    for piece in pieces:
        yield position, piece
        position += len(piece)


def tensor_views(piece: Array, position: int, spans: Mapping[str, slice]) -> Iterator[tuple[str, Array]]:
    """Yield the name and a view of each span that overlaps a piece, which starts at this position of the update."""
    end = position + len(piece)
    for name, span in spans.items():
        if span.start < end and span.stop > position:
            yield name, span_view(piece, position, span)


def span_view(piece: Array, position: int, span: slice) -> Array:
    """Return the part of a piece, which starts at this position of the update, within a span. It may be empty."""
    return piece[max(span.start - position, 0) : max(span.stop - position, 0)]


def _concatenate(parts: Sequence[Array]) -> Array:
    return parts[0] if len(parts) == 1 else np.concatenate(parts)


def quantize(values_D: Array, *, weight: int, rounding: bytes = b"", **bounds: Unpack[Bounds]) -> Array:
    """Convert a whole update, (D,) float32 or float64, to ring words, (D,) of `ring_dtype`; see `Quantizer`."""
    words_D = np.empty(len(values_D), ring_dtype(bounds.get("ring_bits", RING_BITS)))
    Quantizer(weight=weight, rounding=rounding, **bounds).quantize(values_D, words_D)
    return words_D


def count_clipped(values: Array, clip_value: float, *, start: int = 0) -> int:
    """Count the values whose magnitude exceeds clip_value; raise BadUpdate for one that is not finite.

    `start` is the position of the first value in the whole update, for the error's message and its fact `element`.
    """
    offsets = range(0, len(values), CHUNK)
    return sum(_count_clipped(values[i : i + CHUNK], clip_value, start + i) for i in offsets)


def decode(
    sum_D: Array, *, clip_value: float, max_weight: int, n: int, ring_bits: int = RING_BITS, total_weight: int = 0
) -> Array:
    """Convert the unmasked sum of the ring words, (D,), to the sum of the weighted deltas, (D,) float64.

    The keyword arguments are the round's `Bounds`, so `n` counts the clients in the cohort, not those in the sum. Bits
    above the ring's are ignored.
    """
    unused_bits = 8 * sum_D.itemsize - ring_bits
    if unused_bits:
        # Move the ring's sign bit to the top of the word. The division below undoes the shift.
        sum_D = sum_D << sum_D.dtype.type(unused_bits)
    signed_D = sum_D.view(f"<i{sum_D.itemsize}")
    units = scale(clip_value, max_weight, n, ring_bits, total_weight) * (1 << unused_bits)
    return signed_D * (1.0 / units)


def mean(sum_D: Array, *, weight: int, dtype: Any = np.float64, threads: int = 0, **bounds: Unpack[Bounds]) -> Array:
    """Convert an unmasked sum of ring words to the weighted mean, (D,), computing in float64 chunk by chunk.

    Args:
        sum_D: The unmasked sum.
        weight: The sum of the weights, from the auxiliary block.
        dtype: The type of the result. A float32 mean overwrites `sum_D` to save memory.
        threads: The number of threads, as for `in_order`.
        **bounds: The bounds with which the updates were quantized.

    Raises:
        SumTooLarge: The weights add up to more than `total_weight`, so the sum may have wrapped.
    """
    require_bounded_weight(weight, bounds.get("total_weight", 0))
    mean_D = sum_D.view(dtype)[: len(sum_D)] if dtype == np.float32 else np.empty(len(sum_D), dtype)

    if mean_D.itemsize < sum_D.itemsize:  # a narrower mean overwrites earlier pieces
        threads = 1

    def convert_chunk(first: int) -> None:
        piece = decode(sum_D[first : first + CHUNK], **bounds)
        np.divide(piece, weight, out=piece)
        mean_D[first : first + CHUNK] = piece

    # `in_order` is lazy, so the loop makes it run.
    for _ in in_order(lambda: convert_chunk, range(0, len(sum_D), CHUNK), threads=threads):
        pass
    return mean_D


def require_bounded_weight(weight: int, bound: int) -> None:
    """Raise SumTooLarge if a sum's weight exceeds the round's `total_weight`."""
    if bound and weight > bound:
        raise SumTooLarge(
            f"the weights add up to {weight}, {bound} were expected at most: the sum may have left the ring, "
            "and the next attempt is made without that bound"
        )


def rounding_error(mean_D: Array, *, weight_sum: int, summed: int, **bounds: Unpack[Bounds]) -> float:
    """Return the standard deviation of the mean's rounding error, relative to the mean's root mean square.

    Each of the `summed` clients rounds to nearest or at random, with a variance of 1/12 or 1/6 squared units on
    average. The result is 0 for a mean of zeros.
    """
    root_mean_square = float(np.linalg.norm(mean_D)) / max(len(mean_D), 1) ** 0.5
    variance = 1 / 6 if needs_rounding(bounds["n"], bounds.get("ring_bits", RING_BITS)) else 1 / 12
    if not root_mean_square:
        return 0.0
    return (summed * variance) ** 0.5 / (scale(**bounds) * weight_sum * root_mean_square)


def _count_clipped(values: Array, clip_value: float, start: int) -> int:
    """Count the values beyond clip_value in one chunk, which starts at `start` in the update."""
    if _largest_magnitude(values, start) <= clip_value:
        return 0
    return int(np.count_nonzero(np.abs(values) > clip_value))


def _largest_magnitude(values: Array, start: int) -> float:
    """Return the largest magnitude in one chunk, after checking its type and that all values are finite."""
    if values.dtype not in (np.float32, np.float64) or values.ndim != 1:
        raise ValueError(f"an update is a vector of float32 or float64, not {values.ndim} dimensions of {values.dtype}")
    if not len(values):
        return 0

    largest: Any = max(-values.min(), values.max())  # NaN if any value is
    if not np.isfinite(largest):
        element = start + int(np.argmin(np.isfinite(values)))
        raise BadUpdate(f"element {element} of the update is {values[element - start]}", element=element)
    return float(largest)
