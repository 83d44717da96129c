"""Statistics of all sites' data, from sums of whole numbers. The rules for small groups are here.

All sites call the same methods in the same order, and get the same results.
"""

import json
import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from fractions import Fraction
from typing import Any, NamedTuple

import numpy as np

from murmur.protocol.errors import OperatorError

from .columns import Column, Floats, columns_in
from .encoding import decode, encode, is_gap
from .name_table import Integers, NameTable

# N = rows, C = columns, Q = quantiles

Add = Callable[[Integers, str], Integers]  # waits for all sites' sum of numbers, which the text describes

BITS = 40  # of each number that a site adds
DIGITS = 8  # numbers that hold one real value
FRACTION_BITS = 128
NAME_BYTES = (16, 32, 64, 256, 1024)  # the widths of a table of names
LISTED_NAMES = 50  # in the site's record
BRANCHES = 16  # each sum of a search makes its interval this many times shorter
SEARCHED_SDS = 256  # the first interval has between half and all of this many standard deviations

FEW_VALUES = "a site has too few values, which are left out"
NO_RANGE = "a column varies in too few rows to have a range, and stays unscaled"
INNER_RANGE = "it leaves out each site's most extreme rows"


class Moments(NamedTuple):
    """The number of each column's values, with their mean and standard deviation; both are 0 without values."""

    count_C: Integers
    mean_C: Floats
    sd_C: Floats


class Sums:
    """One site's part in the statistics for one value.

    Attributes:
        notes: How the results differ from those of the pooled data.
        lacks_names: Whether a name is rare at every site that has it.
        note_on_names: The note that says so.
    """

    def __init__(self, add: Add, min_people: int) -> None:
        self._add = add
        self._min_people = min_people
        self.notes = set[str]()
        self.lacks_names = False
        self.note_on_names = ""

    def anywhere(self, flags: Iterable[bool]) -> list[bool]:
        """Return for each flag whether any site has set it."""
        contents = "whether columns have texts, values, gaps, rare names or a range"
        sites_with_flag = self._add(np.array([*flags], np.int64), contents)
        return (sites_with_flag > 0).tolist()

    def is_group(self, rows: int) -> bool:
        """Return whether this site may report on so many rows."""
        return rows >= self._min_people

    def totals(self, values: Iterable[float | Fraction]) -> list[Fraction]:
        """Return the sums of real numbers, with all digits of a float64."""
        return self._exact_totals(values, "counts and sums")

    def _exact_totals(self, values: Iterable[float | Fraction], contents: str) -> list[Fraction]:
        digits = np.array([_digits_of(value) for value in values], np.int64)
        summed: list[list[int]] = self._add(digits.ravel(), contents).reshape(-1, DIGITS).tolist()
        scaled = (sum(digit << BITS * place for place, digit in enumerate(number)) for number in summed)
        return [Fraction(number, 1 << FRACTION_BITS) for number in scaled]

    def moments(self, table_NC: Any) -> Moments:
        """Return those of an array or a sparse table, in which NaN is a missing value."""
        return self._moments(columns_in(table_NC))

    def _moments(self, columns: Iterable[Column]) -> Moments:
        site_sums: list[float | Fraction] = []
        withholds = False
        for column in columns:
            count = len(column) if self.is_group(len(column)) else 0
            withholds |= count != len(column)
            mean = Fraction(column.mean()) if count else 0
            variance = Fraction(column.variance()) if count else 0
            site_sums += [count, count * mean, count * (variance + mean**2)]

        withholding_sites, *totals = self._exact_totals([withholds, *site_sums], "counts and sums")
        counts = totals[::3]
        self.require_rows(any(counts), withholding_sites > 0)

        means = [total / (count or 1) for total, count in zip(totals[1::3], counts, strict=True)]
        squares = [total / (count or 1) for total, count in zip(totals[2::3], counts, strict=True)]
        sds = [math.sqrt(max(0, square - mean**2)) for square, mean in zip(squares, means, strict=True)]
        return Moments(np.array([*map(int, counts)]), np.array([*map(float, means)]), np.array(sds))

    def require_rows(self, has_rows: bool, some_are_withheld: bool) -> None:
        if not has_rows:
            raise OperatorError(
                "no site has enough rows for murmur.shared: write the value into the code"
            ).without_data()
        if some_are_withheld:
            self.notes.add(FEW_VALUES)

    def extremes(self, table_NC: Any) -> tuple[Floats, Floats]:
        """Return the lowest and the highest value that a group of rows at one site reaches, rounded outwards.

        With groups of 5, the maximum is the largest of the sites' fifth largest values.
        """
        self.notes.add(INNER_RANGE)
        inner = [*map(self._without_extremes, columns_in(table_NC))]
        both_signs = [*(-column for column in inner), *inner]
        moments = self._moments(both_signs)
        (highest,) = self._search(both_signs, moments, moments.count_C[None], sums=3)
        negated_low_C, high_C = np.split(highest, 2)

        lacks_range_C = -negated_low_C == high_C
        if lacks_range_C.any():
            columns = zip(columns_in(table_NC), high_C, lacks_range_C, strict=True)
            varies = any(lacks_range and _is_far_from(column, high) for column, high, lacks_range in columns)
            if self.anywhere([varies])[0]:
                self.notes.add(NO_RANGE)
        return 0.0 - negated_low_C, high_C

    def quantiles(self, table_NC: Any, shares: Sequence[float]) -> Floats:
        """Return (Q, C) quantiles, rounded up by at most 1/256 of a standard deviation."""
        if any(abs(share - 0.5) > 0.25 for share in shares):
            self.notes.add(INNER_RANGE)
        columns = [*map(self._without_extremes, columns_in(table_NC))]
        moments = self._moments(columns)
        rank_QC = 1 + np.outer(shares, moments.count_C - 1)
        neighbors = self._search(columns, moments, np.vstack([np.floor(rank_QC), np.ceil(rank_QC)]), sums=4)
        lower_QC, upper_QC = np.split(neighbors, 2)
        return lower_QC + rank_QC % 1 * (upper_QC - lower_QC)

    def names(self, counts_by_column: Sequence[Mapping[Any, int]]) -> list[list[Any]]:
        """Return for each column the sorted names that are frequent at any site. Other names don't leave a site."""
        frequent_names = [
            _as_bytes(column, name)
            for column, counts in enumerate(counts_by_column)
            for name, count in counts.items()
            if self.is_group(count)
        ]
        longest = max(map(len, frequent_names), default=0)
        if longest > NAME_BYTES[-1]:
            raise OperatorError("murmur.shared takes names of up to 1,000 bytes: shorten them").without_data()

        has_floats = [any(isinstance(name, float) for name in counts) for counts in counts_by_column]
        withholds = len(frequent_names) < sum(map(len, counts_by_column))
        too_long = [longest > width for width in NAME_BYTES]
        sizes = np.array([1, len(frequent_names), withholds, *too_long, *has_floats], np.int64)
        total_sizes = self._add(sizes, "the number and the size of its frequent names")
        sites, entries, withholding_sites, *flags = total_sizes.tolist()

        # Sites have mostly the same names, so a table for all entries would be far too large.
        table = NameTable(capacity=2 * entries // sites + 1, name_bytes=NAME_BYTES[flags.index(0)])
        listed = ", ".join(str(json.loads(entry)[1]) for entry in frequent_names[:LISTED_NAMES])
        contents = f"the names {listed} ({len(frequent_names)} in all)"
        while (pooled_names := table.read(self._add(table.write(frequent_names), contents))) is None:
            table = table._replace(capacity=2 * table.capacity)

        names_by_column: list[list[Any]] = [[] for _ in counts_by_column]
        sites_with_floats = flags[len(NAME_BYTES) :]
        for column, name in (decode(json.loads(entry)) for entry in pooled_names):
            is_float = type(name) is int and sites_with_floats[column]
            names_by_column[column].append(float(name) if is_float else plain_name(name))

        is_lacking = any(counts.keys() - names for counts, names in zip(counts_by_column, names_by_column, strict=True))
        if withholding_sites and self.anywhere([is_lacking])[0]:
            kept = len(pooled_names)
            self.note_on_names = f"{kept:,} names are kept, and those that are rare at every site are left out"
            self.notes.add(self.note_on_names)
            self.lacks_names = True
        return [sort_names(names) for names in names_by_column]

    def counts(self, counts_by_column: Sequence[Mapping[Any, int]]) -> list[Counter[Any]]:
        """Return the total count of each of `names`, the most frequent first."""
        names_by_column = self.names(counts_by_column)
        columns = zip(counts_by_column, names_by_column, strict=True)
        totals = iter(self.add_counts(counts.get(name, 0) for counts, names in columns for name in names))
        counters = [Counter({name: next(totals) for name in names}) for names in names_by_column]
        return [Counter(dict(counter.most_common())) for counter in counters]

    def add_counts(self, counts: Iterable[int]) -> list[int]:
        return self.add_sizes(counts)

    def add_sizes(self, counts: Iterable[int]) -> list[int]:
        """Return the same for counts that only decide a value's form, and that it doesn't show."""
        return self._add(np.array([*counts], np.int64), "counts").tolist()

    def _search(self, columns: Sequence[Column], moments: Moments, rank_QC: Floats | Integers, sums: int) -> Floats:
        """Return the lowest points of a grid at or below which each column has so many values.

        The grid's steps are powers of two, so it has the whole numbers unless a column's spread is large.
        """
        _, mean_C, sd_C = moments
        columns = [column.sorted() if self.is_group(len(column)) else Column(np.empty(0)) for column in columns]

        _, exponent_C = np.frexp(sd_C * SEARCHED_SDS / BRANCHES)
        step_C = np.ldexp(0.5, exponent_C)
        low_QC = np.tile((np.round(mean_C / step_C) - BRANCHES // 2) * step_C, (len(rank_QC), 1))
        for _ in range(sums):
            points = low_QC[..., None] + step_C[:, None] * np.arange(1, BRANCHES)
            site_below = np.stack([column.count_up_to(points[:, at]) for at, column in enumerate(columns)], 1)
            below = self._add(site_below.ravel(), "how many values are below thresholds").reshape(site_below.shape)
            low_QC = low_QC + step_C * (below < rank_QC[..., None]).sum(2)
            step_C = step_C / BRANCHES

        is_constant_C = sd_C <= 1e-12 * np.abs(mean_C)
        return np.where(is_constant_C, mean_C, low_QC + step_C * BRANCHES)

    def _without_extremes(self, column: Column) -> Column:
        """Move a column's outermost values inwards, so that no threshold cuts off a small group."""
        if not self.is_group(len(column) // 2):
            return column.clipped(column.mean(), column.mean())
        column = column.sorted()
        return column.clipped(column.at(self._min_people - 1), column.at(len(column) - self._min_people))


class OwnSums(Sums):
    """The exact statistics of the data on this machine, such as the author's sample."""

    def __init__(self) -> None:
        super().__init__(add=lambda numbers, _: numbers, min_people=1)

    def extremes(self, table_NC: Any) -> tuple[Floats, Floats]:
        low_C, high_C = self.quantiles(table_NC, [0, 1])
        return low_C, high_C

    def quantiles(self, table_NC: Any, shares: Sequence[float]) -> Floats:
        return np.transpose([_exact_quantiles(column.sorted(), shares) for column in columns_in(table_NC)])

    def names(self, counts_by_column: Sequence[Mapping[Any, int]]) -> list[list[Any]]:
        return [sort_names(counts) for counts in counts_by_column]


def count_names(names: Any) -> Counter[Any]:
    """Count the values of an array, a tensor, a column or any other collection."""
    if hasattr(names, "tolist"):
        names = np.array(names.tolist(), object).ravel()
    return Counter(map(plain_name, names))


def plain_name(name: Any) -> Any:
    """Return a name as a value of Python. Every NaN becomes the same object, which a dict can find."""
    if isinstance(name, np.generic):
        name = name.item()
    if is_gap(name):
        return math.nan
    return math.nan if isinstance(name, float) and math.isnan(name) else name


def sort_names(names: Iterable[Any]) -> list[Any]:
    """Sort names as scikit-learn does, with None and NaN last."""
    try:
        return sorted(names, key=lambda name: (name is math.nan, name is None, name))
    except TypeError:
        raise OperatorError(
            "murmur.shared got both numbers and texts for one column: convert it with .astype(str) at all sites"
        ).without_data() from None


def _as_bytes(column: int, name: Any) -> bytes:
    if isinstance(name, float) and name.is_integer():  # one empty cell makes pandas read a site's codes as floats
        name = int(name)
    return json.dumps([column, encode(name)], ensure_ascii=False, separators=(",", ":")).encode()


def _is_far_from(column: Column, value: float) -> bool:
    has_far_repeats = column.repeats > 0 and abs(column.repeated - value) > 1
    return has_far_repeats or bool((np.abs(column.values - value) > 1).any())


def _exact_quantiles(column: Column, shares: Sequence[float]) -> list[float]:
    """Return the quantiles of a sorted column as NumPy does, and zeros for an empty one."""
    if not len(column):
        return [0.0] * len(shares)
    places = (share * (len(column) - 1) for share in shares)
    neighbors = ((column.at(math.floor(place)), column.at(math.ceil(place)), place % 1) for place in places)
    return [lower + fraction * (upper - lower) for lower, upper, fraction in neighbors]


def _digits_of(value: float | Fraction) -> list[int]:
    if not abs(value) < 2 ** (BITS * DIGITS - FRACTION_BITS):
        raise OperatorError("murmur.shared got NaN or a huge number: remove such values first").without_data()
    scaled = round(abs(Fraction(value)) * (1 << FRACTION_BITS))
    sign = -1 if value < 0 else 1
    return [sign * ((scaled >> BITS * place) % (1 << BITS)) for place in range(DIGITS)]
