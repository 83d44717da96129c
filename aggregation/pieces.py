"""The mean update in pieces, so that a round's memory does not depend on the size of its model.

A *vector* is all elements of an update in the order of its layout, as flat arrays of any length. A `Piece` is the part
of it that belongs to one tensor.
"""

from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import groupby
from typing import NamedTuple

import numpy as np

from murmur.protocol.errors import BadUpdate
from murmur.protocol.system.threads import in_order
from murmur.protocol.tensors import DTYPES, Layout, TensorSpec, check_file
from murmur.protocol.wire import from_bf16

from .weighted_sum import CHUNK, Array, Contribution, RunningMean

# Elements of a piece. A multiple of every processor's vector width, so torch computes it like a whole tensor.
PIECE = 1 << 18


class Piece(NamedTuple):
    """Flat values of a tensor, from its element `first` on."""

    name: str
    first: int
    values: Array


class _Chunk(NamedTuple):
    """Adjacent elements of one dtype, which are at the same offset in every update's file."""

    dtype: str
    offset_bytes: int
    numel: int


def mean_vector(updates: Sequence[Contribution], layout: Layout, *, chunk: int = 2 * CHUNK) -> Iterator[Array]:
    """Yield the same numbers as `weighted_mean`, as a vector that is computed while it is read.

    A few threads work ahead of the reader. Each reads its chunk from every file in turn, so few files are open.

    Args:
        updates: The updates, in the order of client ids.
        layout: The layout of an update.
        chunk: The largest number of elements in a yielded array.

    Raises:
        BadUpdate: A file has another layout or is truncated.
    """
    for update in updates:
        check_file(update.path, layout)

    yield from in_order(lambda: partial(_mean_of_chunk, updates), _chunks(layout, chunk))


def _chunks(layout: Layout, size: int) -> Iterator[_Chunk]:
    start_bytes = len(layout.header())
    for dtype, specs in groupby(layout.tensors, lambda spec: spec.dtype):  # these are adjacent in a file
        numel = sum(spec.numel for spec in specs)
        element_bytes = DTYPES[dtype].itemsize
        for first in range(0, numel, size):
            yield _Chunk(dtype, start_bytes + first * element_bytes, min(size, numel - first))
        start_bytes += numel * element_bytes


def _mean_of_chunk(updates: Sequence[Contribution], chunk: _Chunk) -> Array:
    """Treat the chunk as a model with a single tensor, so that the arithmetic is that of `RunningMean`."""
    raw = np.empty(chunk.numel, DTYPES[chunk.dtype])
    running = RunningMean(Layout((TensorSpec("chunk", chunk.dtype, raw.shape),)), chunk=chunk.numel)
    for update in updates:
        with update.path.open("rb", buffering=0) as file:
            file.seek(chunk.offset_bytes)
            if file.readinto(raw.data) != raw.nbytes:
                raise BadUpdate(f"the update of {update.client} is truncated")
        values = from_bf16(raw) if chunk.dtype == "BF16" else raw
        running.add_parts(update.client, update.weight, [("chunk", slice(None), values)])
    return running.mean()["chunk"]


def pieces_of(vector: Iterable[Array], layout: Layout, size: int) -> Iterator[Piece]:
    """Cut a vector at the borders of its tensors, and within them every `size` elements.

    The vector is read to its end, so a generator behind it finishes. Raises ValueError if it is longer than the layout.
    """
    arrays = iter(vector)
    rest = np.empty(0)  # the unused end of the current array
    for spec in layout.tensors:
        for first in range(0, spec.numel, size):
            parts = list[Array]()
            missing = min(size, spec.numel - first)
            while missing:
                while not len(rest):
                    rest = next(arrays)
                parts.append(rest[:missing])
                rest = rest[missing:]
                missing = missing - len(parts[-1])
            yield Piece(spec.name, first, parts[0] if len(parts) == 1 else np.concatenate(parts))

    if len(rest) or sum(map(len, arrays)):
        raise ValueError("the vector is longer than its layout")
