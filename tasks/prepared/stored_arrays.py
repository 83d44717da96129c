"""Arrays that stay in a file and are read on access, so that memory doesn't grow with a site's data."""

import math
import mmap
import os
import tempfile
import weakref
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from ..reading.examples import Array, digest

MAPPED_BYTES = 4 << 20  # a larger array is mapped, so that a patch of a scan reads only its own pages
ALIGNMENT = 8  # bytes: every array begins at a multiple


class Place(NamedTuple):
    """Where an array is in its file."""

    offset: int
    dtype: str
    shape: Sequence[int]

    @property
    def size_bytes(self) -> int:
        return math.prod(self.shape) * np.dtype(self.dtype).itemsize


class ArrayFile:
    """An open file of arrays. It is closed when its last array is gone, and stays readable if it is deleted."""

    __slots__ = ("__weakref__", "descriptor")

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        weakref.finalize(self, os.close, descriptor)

    @staticmethod
    def temporary() -> ArrayFile:
        """Return a file without a name, which ends with the process."""
        with tempfile.TemporaryFile() as file:
            return ArrayFile(os.dup(file.fileno()))

    def append(self, array: Array) -> Place:
        with open(self.descriptor, "ab", closefd=False) as file:
            offset = file.tell()
            file.write(np.ascontiguousarray(array).data)
            file.write(bytes(-array.nbytes % ALIGNMENT))
        return Place(offset, array.dtype.str, array.shape)

    def read(self, place: Place) -> Array:
        """Return a read-only array."""
        offset, dtype, shape = place
        size = place.size_bytes
        if size < MAPPED_BYTES:
            return np.ndarray(shape, dtype, os.pread(self.descriptor, size, offset))

        margin = offset % mmap.ALLOCATIONGRANULARITY
        mapping = mmap.mmap(self.descriptor, margin + size, access=mmap.ACCESS_READ, offset=offset - margin)
        return np.ndarray(shape, dtype, mapping, margin)


@dataclass(frozen=True, slots=True, eq=False)
class StoredArrays(Sequence[Array]):
    """The arrays of one example.

    Attributes:
        digest: The hash of their shapes and values.
    """

    file: ArrayFile
    places: Sequence[Place]
    digest: str

    def __len__(self) -> int:
        return len(self.places)

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return [*map(self.file.read, self.places[index])]
        return self.file.read(self.places[index])

    def __iter__(self) -> Iterator[Array]:
        return map(self.file.read, self.places)

    def __reduce__(self) -> tuple[Any, ...]:
        """Send the values to another process, which doesn't have the file."""
        return tuple, ([*self],)


@dataclass(frozen=True, slots=True, eq=False)
class FlippedArrays(Sequence[Array]):
    """Arrays that are mirrored along an axis on access."""

    arrays: Sequence[Array]
    axis: int

    def __len__(self) -> int:
        return len(self.arrays)

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return FlippedArrays(self.arrays[index], self.axis)
        return np.flip(self.arrays[index], self.axis)


def identity_of(arrays: Sequence[Array]) -> str:
    """Return a text that only equal arrays share. Stored ones are not read for it."""
    if isinstance(arrays, FlippedArrays):
        return f"{identity_of(arrays.arrays)}, flipped along {arrays.axis}"
    return arrays.digest if isinstance(arrays, StoredArrays) else digest(*arrays)
