"""A site's rows as one keyed hash for each, by which it recognizes them later. These never leave the site."""

import time
from array import array
from collections.abc import Iterable, Sequence
from hashlib import blake2b
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from .encoding import sha256_hex

if TYPE_CHECKING:  # an idle agent avoids numpy
    import numpy as np
    from numpy.typing import NDArray

    Hashes = NDArray[np.uint64]

MAX_SECONDS = 5.0  # for reading and hashing; rows that would take longer are only counted
TRIAL_SHARE = 0.1  # of that time, after which the pace so far decides
_WORD_BYTES = 8


class Rows(NamedTuple):
    """The rows of a data set.

    Attributes:
        content: Their hashes in their order; empty if they were only counted.
    """

    examples: int
    content: bytes = b""

    @staticmethod
    def of(contents: Iterable[bytes], examples: int, key: bytes = b"") -> Rows:
        """Hash this many rows, from the bytes of each."""
        hashes = array("Q")
        began = time.monotonic()
        for done, content in enumerate(contents, 1):
            hashes.append(int.from_bytes(blake2b(content, digest_size=_WORD_BYTES, key=key).digest()))
            if time.monotonic() - began > MAX_SECONDS * max(done / examples, TRIAL_SHARE):
                return Rows(examples)
        return Rows(examples, hashes.tobytes())

    @property
    def hashes(self) -> Hashes:
        import numpy as np

        return np.frombuffer(self.content, np.uint64)

    @property
    def digest(self) -> str:
        """The same for the same rows in any order."""
        import numpy as np

        return f"{self.examples}-{sha256_hex(np.sort(self.hashes).tobytes())[:32]}"

    def without(self, places: Sequence[int]) -> Rows:
        import numpy as np

        remaining = np.delete(self.hashes, [*places])
        return Rows(len(remaining), remaining.tobytes())


def surplus(hashes: Hashes, others: Hashes) -> NDArray[np.bool_]:
    """Return which rows the others lack. If a row occurs three times here and once there, its last two count."""
    import numpy as np

    order = np.argsort(hashes, kind="stable")
    ordered = hashes[order]
    earlier_copies = np.arange(len(ordered)) - np.searchsorted(ordered, ordered)
    others = np.sort(others)
    other_copies = np.searchsorted(others, ordered, side="right") - np.searchsorted(others, ordered)

    is_surplus = np.empty(len(hashes), bool)
    is_surplus[order] = earlier_copies >= other_copies
    return is_surplus


def write_rows(path: Path, row_sets: Iterable[Rows]) -> None:
    """Write each set as its number of examples, the size of its content, and that content."""
    with path.open("wb") as file:
        for rows in row_sets:
            file.write(array("Q", (rows.examples, len(rows.content))).tobytes() + rows.content)


def read_rows(path: Path) -> list[Rows]:
    """Raises ValueError if the file is not from `write_rows`."""
    rest = memoryview(path.read_bytes())
    row_sets: list[Rows] = []
    while rest:
        examples, size = array("Q", bytes(rest[: 2 * _WORD_BYTES]))
        content, rest = rest[2 * _WORD_BYTES :][:size], rest[2 * _WORD_BYTES + size :]
        if size != len(content) or size % _WORD_BYTES or examples >= 1 << 62:
            raise ValueError("the file with the hashes of rows is damaged")
        row_sets.append(Rows(examples, bytes(content)))
    return row_sets
