"""A summary of a site's rows in 2 kB, which shows whether another set of rows differs by only a few.

Each row is hashed into one of 256 buckets. A bucket has the number of its rows and the sum of their hashes, so the
order of rows doesn't matter. A sketch never leaves its site.
"""

import struct
from collections.abc import Iterable
from typing import Annotated, NamedTuple

from pydantic import BaseModel, Field

from .encoding import b64, unb64
from .row_hashes import Rows

BUCKETS = 256

_WORD = 1 << 32
_PACKED = struct.Struct(f"<{2 * BUCKETS}I")  # the buckets' counts, then their sums
_Buckets = Annotated[str, Field(pattern=r"^([A-Za-z0-9+/]{2731}=)?$")]  # `_PACKED` in base64


class _Bucket(NamedTuple):
    rows: int
    hash_sum: int


class RowSketch(BaseModel, frozen=True):
    """Some rows of a site.

    Attributes:
        rows: Their number.
        buckets: Empty if the rows were only counted.
        name: The shared value that is computed from them; empty for a task's training data.
        is_counter: Whether the rows are the occurrences of names, of which one person may have several.
        digest: For rows that were only counted, a hash of what was computed from them, if that is known.
    """

    rows: int = Field(ge=0, le=10**15)
    buckets: _Buckets = ""
    name: str = Field(default="", max_length=2000)
    is_counter: bool = False
    digest: str = Field(default="", max_length=64)

    @staticmethod
    def of(contents: Iterable[bytes], rows: int) -> RowSketch:
        """Return the sketch of this many rows, from the bytes of each."""
        return RowSketch.of_hashes(Rows.of(contents, rows))

    @staticmethod
    def of_hashes(rows: Rows) -> RowSketch:
        import numpy as np

        if rows.examples and not rows.content:
            return RowSketch(rows=rows.examples)
        row_hashes, buckets = np.divmod(rows.hashes, BUCKETS)
        sums = np.zeros(BUCKETS, np.uint64)
        np.add.at(sums, buckets, row_hashes)
        counts = np.bincount(buckets.astype(np.int64), minlength=BUCKETS)
        return RowSketch(rows=rows.examples, buckets=b64(_PACKED.pack(*counts.tolist(), *(sums % _WORD).tolist())))

    def changed_rows(self, other: RowSketch) -> int | None:
        """Return a lower bound on the rows that were added, removed or edited; None if they can't be compared.

        As in studies, an edit counts once: two added rows and one removed row are at least two changes. Of a
        counter, only the name that has changed most counts, because one patient may have brought five diagnoses.
        """
        if not self.buckets or not other.buckets or self.is_counter != other.is_counter:
            return None

        added: list[int] = []
        removed: list[int] = []
        for new, old in zip(self._unpacked(), other._unpacked(), strict=True):
            is_edited = new != old and new.rows == old.rows
            added.append(max(new.rows - old.rows, is_edited))
            removed.append(max(old.rows - new.rows, is_edited))
        if self.is_counter:
            return max(*added, *removed)
        return max(sum(added), sum(removed))

    def changed_at_least(self, other: RowSketch) -> int:
        """Return the same bound without the hashes, for a later state of the same table."""
        return max(abs(self.rows - other.rows), self.digest != other.digest)

    def has_rows_of(self, other: RowSketch) -> bool:
        """Return whether both have the same rows, under any name. A mere number of rows needs the same name."""
        has_contents = bool(self.buckets or self.digest)
        return self == (other.model_copy(update={"name": self.name}) if has_contents else other)

    def may_be_named_like(self, other: RowSketch) -> bool:
        """Return whether both may be of one value. An unnamed one is called after its line, which any edit moves."""
        return self.name == other.name or all(sketch.name.startswith("line_") for sketch in (self, other))

    def recognizes(self, other: RowSketch) -> bool:
        """Return whether some rows are certainly in both. None is if a site's own scaler has changed all values."""
        if not self.buckets or not other.buckets:
            return False
        return any(new.rows and new == old for new, old in zip(self._unpacked(), other._unpacked(), strict=True))

    def _unpacked(self) -> list[_Bucket]:
        numbers = _PACKED.unpack(unb64(self.buckets))
        return [*map(_Bucket, numbers[:BUCKETS], numbers[BUCKETS:], strict=False)]
