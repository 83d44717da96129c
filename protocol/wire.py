"""Plain updates at half the size: sent as bfloat16, float32 on both sides.

bfloat16 has the exponent of float32 and 8 of its 24 bits of significance, rounded to nearest, ties to even. For deltas
of a training, the relative error is 0.2 %, without bias.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

from .tensors import FLOATS, Layout, map_file, write_chunks

PIECE = 1 << 20  # elements converted at a time
_BF16_NAN = 0x7FC0  # the bits of a quiet NaN

Array = np.ndarray[Any, Any]

_GOLDEN_RATIO = 0x9E3779B97F4A7C15  # its fraction, in 64 bits


def to_bf16(values: Array) -> Array:
    """Round float32 values to bfloat16, and return their bits as uint16.

    NaN stays NaN; values that round beyond the largest become infinite.
    """
    bits = np.ascontiguousarray(values, "<f4").view("<u4")
    # Add just under half of the last kept bit, and one more if that bit is set: this rounds ties to even.
    rounded = bits >> 16
    rounded &= 1
    rounded += 0x7FFF
    rounded += bits
    return _upper_halves(rounded, values)


def to_dithered_bf16(values: Array, first: int, round: int) -> Array:
    """Round up or down, so that the mean over the rounds is right. A tenth of a step moves every tenth time.

    `first` is the place of the first value in its tensor. Values that bfloat16 has stay as they are.
    """
    bits = np.ascontiguousarray(values, "<f4").view("<u4")
    places = np.arange(first, first + bits.size, dtype=np.uint64).reshape(bits.shape)
    # Multiples of the golden ratio spread evenly, over the places and over the rounds.
    dither = ((places + np.uint64(round)) * np.uint64(_GOLDEN_RATIO) >> np.uint64(48)).astype("<u4")
    return _upper_halves(bits + dither, values)


def _upper_halves(bits: Array, values: Array) -> Array:
    """Return the bfloat16 in these bits of float32, which are overwritten; NaN where `values` has one."""
    bits >>= 16
    halves = bits.astype("<u2")
    np.copyto(halves, _BF16_NAN, where=np.isnan(values))
    return halves


def from_bf16(bits: Array) -> Array:
    """Convert the bits of bfloat16 values, as uint16, to float32. The conversion is exact."""
    return (bits.astype("<u4") << 16).view("<f4")


def widened(array: Array, dtype: str) -> Array:
    """Copy a file's tensor, which is stored as `dtype`, to its `wide_dtype`."""
    return np.asarray(from_bf16(array)) if dtype == "BF16" else array.astype(wide_dtype(dtype))


def wide_dtype(dtype: str) -> np.dtype[Any]:
    """Return the dtype for arithmetic on a file's tensor: float32, float64 for F64, or int64."""
    if dtype == "F64":
        return np.dtype(np.float64)
    return np.dtype(np.float32 if dtype in FLOATS else np.int64)


def write_bf16_update(update: Path, model: Layout, to: Path) -> None:
    """Write a copy of a plain update with its float32 tensors as bfloat16, piece by piece to save memory.

    Args:
        update: A checked file with the layout `model.update()`.
        model: The layout of the model.
        to: The file to write.
    """
    arrays = map_file(update, model.update())
    wire_layout = model.update("bf16")

    def converted_pieces() -> Iterator[memoryview]:
        for tensor in wire_layout.tensors:
            flat = arrays[tensor.name].reshape(-1)
            for start in range(0, len(flat), PIECE):
                piece = flat[start : start + PIECE]
                if tensor.dtype == "BF16":
                    piece = to_bf16(piece)
                yield np.ascontiguousarray(piece).view(np.uint8).data

    with to.open("wb") as file:
        write_chunks(file, wire_layout, converted_pieces())


def ring_dtype(ring_bits: int) -> np.dtype[Any]:
    """Return the type of the words in which a ring is computed: uint32, or uint64 for more than 32 bits."""
    return np.dtype("<u4" if ring_bits <= 32 else "<u8")


def pack_ring(words: Array, ring_bits: int) -> Array:
    """Return the bytes to upload, as uint8: the lowest `ring_bits` of each word in a flat array of `ring_dtype`."""
    if ring_bits in (24, 48):
        # Split each little-endian word into four quarters of 1 or 2 bytes, and drop the highest.
        quarters = words.view(f"<u{ring_bits // 24}").reshape(-1, 4)
        return quarters[:, :3].reshape(-1).view(np.uint8)
    return words.astype(np.uint16 if ring_bits == 16 else np.uint32, copy=False).view(np.uint8)


def words_of(packed: memoryview, ring_bits: int) -> Array:
    """Return the words that `pack_ring` has made these bytes of."""
    if ring_bits in (16, 32):
        return np.frombuffer(packed, f"<u{ring_bits // 8}")
    thirds = np.frombuffer(packed, f"<u{ring_bits // 24}")
    return unpack_ring(thirds, np.empty(len(thirds) // 3, ring_dtype(ring_bits)))


def unpack_ring(packed: Array, out: Array) -> Array:
    """Expand packed words of 24 or 48 bits into the start of `out`, and return that part of it.

    Args:
        packed: Three elements for each word, the lowest first: uint8 for 24 bits, uint16 for 48 bits.
        out: A flat array of `ring_dtype` with space for all words.
    """
    words = out[: len(packed) // 3]
    quarters = words.view(packed.dtype).reshape(-1, 4)
    quarters[:, :3] = packed.reshape(-1, 3)
    quarters[:, 3] = 0
    return words
