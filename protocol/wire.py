"""Plain updates at half the size: sent as bfloat16, float32 on both sides.

bfloat16 has the exponent of float32 and 8 of its 24 bits of significance, rounded to nearest, ties to even. For deltas
of a training, the relative error is 0.2 %, without bias.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

from .tensors import Layout, map_file, write_chunks

PIECE = 1 << 20  # elements converted at a time

Array = np.ndarray[Any, Any]


def to_bf16(values: Array) -> Array:
    """float32 values as bfloat16 bits in uint16.

    NaN stays NaN; values that round beyond the largest become infinite.
    """
    bits = np.ascontiguousarray(values, "<f4").view("<u4")
    rounded = (bits + (0x7FFF + ((bits >> 16) & 1))) >> 16
    return np.where(np.isnan(values), 0x7FC0, rounded).astype("<u2")


def from_bf16(bits: Array) -> Array:
    """bfloat16 bits in uint16 as float32; the conversion is exact."""
    return (bits.astype("<u4") << 16).view("<f4")


def narrow(update: Path, model: Layout, to: Path) -> None:
    """Convert a plain update to bfloat16. update: a checked file of `Layout.update()`."""
    arrays = map_file(update, model.update())
    wire = model.update("bf16")

    def pieces() -> Iterator[memoryview]:
        for t in wire.tensors:
            flat = arrays[t.name].reshape(-1)
            for start in range(0, len(flat), PIECE):
                piece = flat[start : start + PIECE]
                yield np.ascontiguousarray(to_bf16(piece) if t.dtype == "BF16" else piece).view(np.uint8).data

    with to.open("wb") as file:
        write_chunks(file, wire, pieces())


def ring_dtype(ring_bits: int) -> np.dtype[Any]:
    """The words in which a ring is computed: uint32, or uint64 for more than 32 bits."""
    return np.dtype("<u4" if ring_bits <= 32 else "<u8")


def pack_ring(words: Array, ring_bits: int) -> Array:
    """Ring words, (m,) of `ring_dtype`, in upload format: the lowest `ring_bits` of each, (bytes,) uint8."""
    if ring_bits in (24, 48):
        return words.view(f"<u{ring_bits // 24}").reshape(-1, 4)[:, :3].reshape(-1).view(np.uint8)
    return words.astype(np.uint16 if ring_bits == 16 else np.uint32, copy=False).view(np.uint8)


def unpack_ring(packed: Array, out: Array) -> Array:
    """Write words of 24 or 48 bits, (3 m,) uint8 or uint16, to the first m elements of `out`, and return these."""
    words = out[: len(packed) // 3]
    quarters = words.view(packed.dtype).reshape(-1, 4)
    quarters[:, :3] = packed.reshape(-1, 3)
    quarters[:, 3] = 0
    return words
