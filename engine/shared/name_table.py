"""A table of names that can be added to those of other sites. The sum shows all names, but not who has them.

Each name is added to four cells. A cell with only one name shows that name, which is then subtracted from its other
cells, and so on. Source: Goodrich and Mitzenmacher 2011, "Invertible Bloom Lookup Tables", arXiv:1101.2245.
"""

from collections.abc import Iterable
from hashlib import sha256
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

Integers = NDArray[np.int64]

PARTS = 4  # a name has one cell in each part of the table
WORD_BYTES = 4
_HEAD = 3  # a cell has a count and two words of a checksum, and then the words of the name


class NameTable(NamedTuple):
    """The size of a table for about `capacity` names, each of up to `name_bytes` bytes and without a zero byte."""

    capacity: int
    name_bytes: int

    def write(self, names: Iterable[bytes]) -> Integers:
        cells = np.zeros(self._shape, np.int64)
        for name in names:
            places, entry = self._entry(name)
            cells[places] += entry
        return cells.ravel()

    def read(self, total: Integers) -> list[bytes] | None:
        """Return the names in a sum of tables, or None if they are too many to tell apart."""
        cells = total.reshape(self._shape).copy()
        names = set[bytes]()
        unread: list[int] = np.flatnonzero(cells[:, 0]).tolist()
        while unread:
            cell = cells[unread.pop()].copy()
            sites = cell[0]
            if sites <= 0:
                continue

            name = (cell[_HEAD:] // sites).astype("<u4").tobytes().rstrip(b"\0")
            places, entry = self._entry(name)
            if name not in names and np.array_equal(sites * entry, cell):
                names.add(name)
                cells[places] -= cell
                unread += places
        return None if cells.any() else sorted(names)

    @property
    def _part_cells(self) -> int:
        return 16 + 2 * self.capacity // 5  # large tables need 1.3 cells for each name, and get 1.6

    @property
    def _shape(self) -> tuple[int, int]:
        return PARTS * self._part_cells, _HEAD + self.name_bytes // WORD_BYTES

    def _entry(self, name: bytes) -> tuple[list[int], Integers]:
        """Return a name's cells, and what it adds to each."""
        hashes: list[int] = np.frombuffer(sha256(name).digest(), "<u4").tolist()
        places = [part * self._part_cells + hashes[part] % self._part_cells for part in range(PARTS)]
        words = np.frombuffer(name.ljust(self.name_bytes, b"\0"), "<u4")
        return places, np.array([1, *hashes[-2:], *words], np.int64)
