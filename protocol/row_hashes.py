"""A site's rows as one keyed hash for each, by which it recognizes them later. These never leave the site."""

import struct
from array import array
from collections.abc import Iterable, Mapping, Sequence
from hashlib import blake2b
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from .encoding import sha256_hex

if TYPE_CHECKING:  # an idle agent avoids numpy
    import numpy as np
    from numpy.typing import NDArray


type Hashes = NDArray[np.uint64]

TRAIN = "train"
TEST = "test"
UNKNOWN = "unknown"  # the split of a script's rows that Murmur can't find
MAX_ROWS = 50_000_000  # more are only counted, because the site's record has 8 bytes for each
_WORD_BYTES = 8
_MAX_SPLITS = 10_000
_HEAD = struct.Struct("4Q")


class Rows(NamedTuple):
    """The rows of a data set.

    Attributes:
        content: Their hashes in their order; empty if they were only counted.
        owners: The hash of each row's person; empty if each row counts as one.
    """

    examples: int
    content: bytes = b""
    owners: bytes = b""

    @staticmethod
    def of(contents: Iterable[bytes], examples: int, key: bytes = b"") -> Rows:
        """Hash this many rows, from the bytes of each."""
        if examples > MAX_ROWS:
            return Rows(examples)
        digests = (blake2b(content, digest_size=_WORD_BYTES, key=key).digest() for content in contents)
        return Rows(examples, array("Q", map(int.from_bytes, digests)).tobytes())

    @property
    def hashes(self) -> Hashes:
        import numpy as np

        return np.frombuffer(self.content, np.uint64)

    @property
    def people(self) -> Hashes:
        """A number for each row's person."""
        import numpy as np

        return np.frombuffer(self.owners, np.uint64) if self.owners else np.arange(self.examples, dtype=np.uint64)

    def count_people(self) -> int:
        import numpy as np

        return len(np.unique(self.people)) if self.owners else self.examples

    @property
    def digest(self) -> str:
        """The same for the same rows in any order."""
        import numpy as np

        return f"{self.examples}-{sha256_hex(np.sort(self.hashes).tobytes())[:32]}"

    def without(self, places: Sequence[int]) -> Rows:
        import numpy as np

        def shorten(words: bytes) -> bytes:
            return np.delete(np.frombuffer(words, np.uint64), [*places]).tobytes() if words else b""

        return Rows(self.examples - len(places), shorten(self.content), shorten(self.owners))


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


def write_splits(path: Path, splits: Mapping[str, Rows]) -> None:
    """Write named sets of rows: for each, its number of examples, the sizes of its three parts, and these."""
    with path.open("wb") as file:
        for name, rows in splits.items():
            parts = (name.encode(), rows.content, rows.owners)
            file.writelines((_HEAD.pack(rows.examples, *map(len, parts)), *parts))


def read_splits(path: Path) -> dict[str, Rows]:
    """Raises ValueError if the file is not from `write_splits`."""
    splits: dict[str, Rows] = {}
    with path.open("rb") as file:
        while head := file.read(_HEAD.size):
            examples, *sizes = _HEAD.unpack(head.ljust(_HEAD.size, b"\xff"))
            if sum(sizes) > path.stat().st_size - file.tell() or examples >= 1 << 62 or len(splits) >= _MAX_SPLITS:
                raise ValueError("the file with the hashes of rows is damaged")
            name, content, owners = map(file.read, sizes)
            if len(content) % _WORD_BYTES or len(owners) not in (0, examples * _WORD_BYTES):
                raise ValueError("the file with the hashes of rows is damaged")
            splits[name.decode()] = Rows(examples, content, owners)
    return splits
