"""Cells: groups of rows whose people the sites count, and the rules for those that are too small."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import combinations
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from murmur import Sent
from murmur.protocol.studies import ENOUGH_PEOPLE, MIN_SITES
from murmur.studies.design import Array

from .causes import Cause

# N = rows, C = cells

MOST = 2.0**40  # rows at a site
CELL_SITES = 2  # a group that only one site has would describe that site
ONE_SITE = 1  # instead of `CELL_SITES`, for a group that may be at a single site
MOST_VARIATION = 0.9  # share of a number's sum of squares that too few people may have
NEIGHBOURS = 7  # later categories whose people are compared with those of a category

# The rule of `Counts.has_enough_people_for_sum`, for error messages.
WIDESPREAD_RULE = (
    f"it takes {MIN_SITES} sites with {ENOUGH_PEOPLE} people each, or {MIN_SITES * ENOUGH_PEOPLE} people at more "
    f"sites, counting at most {ENOUGH_PEOPLE} at each"
)


class _CellCount(NamedTuple):
    """The numbers that a site sends for one cell, in the order of the last axis of `Counts.total`."""

    people: int
    rows: int
    sites: int  # 1 if the site has anyone in the cell
    capped_people: int  # at most `ENOUGH_PEOPLE`


COUNT_FIELDS = len(_CellCount._fields)
_PEOPLE, _ROWS, _SITES, _CAPPED_PEOPLE = range(COUNT_FIELDS)


@dataclass(frozen=True, slots=True)
class SiteData:
    """A site's table for one analysis.

    Attributes:
        columns: (N,) numbers for each column. Categories are numbered from 0, and missing values are NaN.
        people: (N,) the number of each row's person, from 0.
        seed: The site's seed, which is the same in every run.
        rows: The analysis' row sets as (N,) masks, without the people that padding leaves out. A set that can't be
            used has no rows.
        site: The site's name.
        shares_totals: Whether the site has agreed to results under its name.
    """

    columns: Mapping[str, Array]
    people: Array
    seed: int = 0
    rows: Mapping[str, Array] = field(default_factory=dict[str, Array])
    site: str = ""
    shares_totals: bool = False

    def known(self, *names: str) -> Array:
        """Return the (N,) mask of the rows that have a value in all of these columns; without names, of all rows."""
        all_rows = self.people >= 0
        has_value = [~np.isnan(self.columns[name]) for name in names]
        return np.logical_and.reduce([all_rows, *has_value])

    def count(self, cells: Iterable[Array]) -> Tensor:
        """Return this site's (C, 4) part of the `Counts` of cells, which are given as (N,) masks."""
        counts: list[_CellCount] = []
        for cell in cells:
            people = int(np.count_nonzero(np.bincount(self.people[cell])))
            rows = int(cell.sum())
            counts.append(_CellCount(people, rows, sites=people > 0, capped_people=min(people, ENOUGH_PEOPLE)))
        return torch.from_numpy(np.array(counts, np.float64).reshape(-1, COUNT_FIELDS))

    def smallest_combination(self, names: Sequence[str], rows: Array) -> int:
        """Return the fewest people who share a combination of values in these columns, among the masked rows.

        A missing value counts as one more value. Without rows, the result is 0.
        """
        values = [np.nan_to_num(self.columns[name][rows], nan=-1) for name in names]
        combinations_of_people = np.unique(np.column_stack([*values, self.people[rows]]), axis=0)
        combinations_of_people[:, -1] = 0
        _, people = np.unique(combinations_of_people, axis=0, return_counts=True)
        return int(people.min()) if len(people) else 0

    def shares(self, rows: Array) -> Array:
        """Return each masked row's share of its person.

        A person's shares add up to 1, so a group has at least as many people as the sum of its shares.
        """
        people = self.people[rows]
        return 1 / np.bincount(people)[people]

    def unusual(self, name: str, rows: Array, usual: int = 1) -> Array:
        """Return those of the masked rows whose value in a column is not among this site's `usual` most common ones."""
        values, value_of_row = np.unique(self.columns[name][rows], return_inverse=True)
        people_by_value = np.bincount(value_of_row, self.shares(rows))
        most_common_first = np.argsort(-people_by_value, kind="stable")
        common_values = values[most_common_first[:usual]]
        return rows & ~np.isin(self.columns[name], common_values)

    def differing(self, groups: Sequence[Array], *values: Array) -> list[Array]:
        """Return, for each of the groups' `pairs`, the rows of the people who differ between the two groups.

        If a value is the same at two visits, the visits' sums differ only by the values of those who missed one.

        Args:
            groups: (N,) masks, such as one for each visit.
            values: (N,) columns. A person differs if their number of rows, or their sum of one of these, differs.
        """
        columns = (np.ones(len(self.people)), *values)

        def sums_by_person(rows: Array) -> Array:
            return np.stack([np.bincount(self.people[rows], column[rows], len(rows)) for column in columns])

        sums = [sums_by_person(rows) for rows in groups]
        masks: list[Array] = []
        for first, second in pairs(len(groups)):
            person_differs = (sums[first] != sums[second]).any(0)
            masks.append((groups[first] | groups[second]) & person_differs[self.people])
        return masks


def pairs(groups: int) -> list[tuple[int, int]]:
    """Return the indices of the groups whose people are compared: each group with the next `NEIGHBOURS`."""
    return [(first, second) for first, second in combinations(range(groups), 2) if second - first <= NEIGHBOURS]


def is_dominated(people: Tensor, limit: int) -> bool:
    """Return whether too few people have nearly all of a number's variation.

    Args:
        people: The people by their distance from the number's middle. The farthest come first, and the distance
            halves from each entry to the next.
        limit: The minimum cell size.
    """
    squared_distances = 4.0 ** -torch.arange(len(people)).double()
    # At most a tenth of the people count as few: in any column, a large part of them has most of the variation.
    few = min(limit - 1, float(people.sum()) / 10)
    farthest_few = people.cumsum(0).clamp(max=few).diff(prepend=people.new_zeros(1))
    return bool(farthest_few @ squared_distances > MOST_VARIATION * (people @ squared_distances))


@dataclass(frozen=True, slots=True)
class Counts:
    """The sum of `SiteData.count` over all sites. Only the server sees it.

    Attributes:
        total: (..., 4) for each cell: its people, rows and sites, and its people with each site's number capped.
        limit: The minimum cell size, which is the largest `min_people` of the sites.
        repeated_rows: The number of rows in all tables that are not a person's first.
    """

    total: Tensor
    limit: int
    repeated_rows: int = 0

    @staticmethod
    def sent(*shape: int) -> Sent:
        """Return the declaration for cells of this shape."""
        return Sent((*shape, COUNT_FIELDS), MOST)

    def __getitem__(self, index: Any) -> Counts:
        return replace(self, total=self.total[index])

    @property
    def people(self) -> Tensor:
        return self.total[..., _PEOPLE]

    @property
    def rows(self) -> Tensor:
        return self.total[..., _ROWS]

    @property
    def sites(self) -> Tensor:
        """The number of sites that have anyone in the cell."""
        return self.total[..., _SITES]

    @property
    def capped_people(self) -> Tensor:
        """The number of people, counting at most `ENOUGH_PEOPLE` at each site."""
        return self.total[..., _CAPPED_PEOPLE]

    @property
    def has_enough_people_for_sum(self) -> Tensor:
        """Whether there are enough people for a sum of values, even without those of any two sites."""
        at_enough_sites = self.capped_people >= MIN_SITES * ENOUGH_PEOPLE
        return at_enough_sites & (self.people >= self.limit)

    def as_if_at(self, sites: int) -> Counts:
        """Return one site's counts such that only the rules for its people apply, and not those for so many sites."""
        total = self.total.clone()
        total[..., [_SITES, _CAPPED_PEOPLE]] *= sites
        return replace(self, total=total)

    def small(self, sites: int = CELL_SITES) -> Tensor:
        """Return a mask of the cells with too few people, or at fewer sites than this. An empty cell is not small."""
        too_few = (self.people < self.limit) | (self.sites < sites)
        return (self.people > 0) & too_few

    def cause_if_small(self, subject: str, group: str, remedy: str, sites: int = CELL_SITES) -> Iterator[Cause]:
        """Yield the `cause` if any cell is small."""
        if self.small(sites).any():
            yield self.cause(subject, group, remedy, sites)

    def cause(self, subject: str, group: str, remedy: str, sites: int = CELL_SITES) -> Cause:
        """Return the cause for refusing a small group. It names the group and the remedy, but no count."""
        where = ", or only one site has them" if sites > 1 else ""
        return Cause((subject,), f"{group} has fewer than {self.limit} people{where}: {remedy}")

    def with_complements(self, hidden: Tensor) -> Tensor:
        """Suppress more lines of a table until its totals reveal no small group (complementary suppression).

        A total minus the published lines gives the suppressed lines together, so they must not be a small group. The
        counts are (C,), or (C, columns) if each column has a published total. The smallest lines are suppressed
        first, except for the last line, which is suppressed last.

        Args:
            hidden: (C,) the lines that are suppressed already.

        Returns:
            A new (C,) mask of all lines to suppress.
        """
        line_count = len(hidden)
        people = self.people.reshape(line_count, -1)
        site_counts = self.sites.reshape(line_count, -1)
        line_sizes = people.sum(1).index_fill(0, torch.tensor(line_count - 1), MOST)
        smallest_first = line_sizes.argsort(stable=True)

        hidden = hidden.clone()
        while True:
            # Lower bounds for each column's suppressed group: a person or a site may be in several lines.
            hidden_people = people * hidden[:, None]
            people_lower_bound = torch.maximum(hidden_people.amax(0), hidden_people.sum(0) - self.repeated_rows)
            sites_lower_bound = (site_counts * hidden[:, None]).amax(0)
            may_be_small = (people_lower_bound < self.limit) | (sites_lower_bound < CELL_SITES)
            exposed_columns = (people_lower_bound > 0) & may_be_small

            helpful_lines = ~hidden & (people[:, exposed_columns] > 0).any(1)
            if not helpful_lines.any():
                return hidden
            candidates = smallest_first[helpful_lines[smallest_first]]
            hidden[candidates[0]] = True
