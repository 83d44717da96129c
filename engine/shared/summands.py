"""What a site adds to the next sum, and the check that all sites mean the same by it."""

from collections.abc import Callable, Sequence
from hashlib import sha256
from typing import NamedTuple, Protocol

import numpy as np

from murmur.protocol.errors import OperatorError

from .name_table import WORD_BYTES, Integers

MAX_NUMBERS = 8_000_000  # in one sum
HASHES = 4  # of 16 bits each, so that their squares fit
HEADER_SIZE = 4 + 2 * HASHES


class Summand(NamedTuple):
    """A site's part of one sum.

    Attributes:
        subject: What the numbers are about, such as a value's name and its columns. Only a hash of it is added.
        line: The line of the user's code that waits for the sum; 0 for the result.
        contents: The numbers in words, for the site's record.
        rows: Returns the `RowSketch` of the data behind them as JSON, or "". That may take seconds.
        columns: With the result, the site's `EarlierColumns` as JSON.
    """

    subject: str
    line: int
    numbers: Integers
    contents: str = "the shared values, as all sites have computed them"
    rows: Callable[[], str] = str
    columns: str = ""

    @staticmethod
    def of_result(values: str, columns: str = "") -> Summand:
        """Return the last summand: the values as JSON, which all sites have computed alike."""
        padded = values.encode() + b" " * (-len(values) % WORD_BYTES)
        return Summand(values, line=0, numbers=np.frombuffer(padded, "<u4").astype(np.int64), columns=columns)

    def header(self) -> Integers:
        """Return the numbers that sites add first. A site with more columns would be alone in a part of the sum."""
        digest = sha256(f"{len(self.numbers)} {self.subject}".encode()).digest()
        hashes = np.frombuffer(digest, "<u2", HASHES).astype(np.int64)
        return np.array([1, len(self.numbers), self.line, self.line**2, *hashes, *hashes**2], np.int64)


class History(NamedTuple):
    """What a real site's sums have to respect.

    Attributes:
        columns: Its `EarlierColumns` as JSON.
        values: If the sites have changed, so that only new columns are summed, the task's earlier values; else None.
    """

    columns: str = ""
    values: str | None = None


NO_HISTORY = History()


class NextSum(NamedTuple):
    sites: int
    size: int
    is_result: bool


def read_headers(total: Integers) -> NextSum:
    """Return what the sum of the sites' headers announces. Raises OperatorError if they differ, or it is too large."""
    sites, sizes, lines, squared_lines, *hashes = total.tolist()

    def are_equal(values: int, squares: int) -> bool:
        return sites * squares == values**2  # their variance is 0

    where = f" in line {lines // sites}" if lines and are_equal(lines, squared_lines) else ""
    if not all(map(are_equal, hashes[:HASHES], hashes[HASHES:], strict=False)):
        raise OperatorError(
            f"the sites give murmur.shared different columns, types or settings{where}: select the columns by one "
            "list, so that they have the same order, and share categories before you expand them. A derived "
            "value must follow from shared ones alone"
        )
    if sizes // sites > MAX_NUMBERS:
        raise OperatorError(f"murmur.shared needs more than {MAX_NUMBERS:,} sums{where}: share fewer names or columns")
    return NextSum(sites, size=sizes // sites, is_result=lines == 0)


def read_result(total: Integers, sites: int) -> str:
    return (total // sites).astype("<u4").tobytes().decode().rstrip()


class Sharer(Protocol):
    """A script or a task that calls `murmur.shared`. Values are JSON, as in a model's file."""

    def shared_values(self) -> str:
        """Return the values that it uses. Until it gets others, they come from its own data."""
        ...

    def use_values(self, values: str | None) -> bool:
        """Use these values and no others, or with None its own. Return whether it had different ones."""
        ...

    def next_summand(
        self, given: str, totals: Sequence[Integers], min_people: int, history: History = NO_HISTORY
    ) -> Summand:
        """Return its part of the sum that follows `totals`. `given` has the values that sums can't give."""
        ...
