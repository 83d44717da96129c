"""Cells: groups of rows whose people the sites count, and the rules for those that are too small."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import combinations
from typing import Any

import numpy as np
import torch
from torch import Tensor

from murmur import Sent
from murmur.protocol.errors import OperatorError
from murmur.protocol.studies import ENOUGH_PEOPLE, FEWEST_SITES
from murmur.studies.design import Array

# N = rows, C = cells

MOST = 2.0**40  # rows at a site
CELL_SITES = 2  # a group that only one site has would describe that site
MOST_VARIATION = 0.9  # share of a number's sum of squares that too few people may have
NEIGHBOURS = 7  # later categories whose people are compared with those of a category


@dataclass(frozen=True, slots=True)
class SiteData:
    """A site's table for one analysis.

    columns: (N,) each, see `encoded`. people: (N,), a number for each row's person, from 0. seed: the same in every
    run. rows: the analysis' row sets as (N,) masks, without padded people, and empty if the set can't be used.
    """

    columns: Mapping[str, Array]
    people: Array
    seed: int = 0
    rows: Mapping[str, Array] = field(default_factory=dict[str, Array])

    def known(self, *names: str) -> Array:
        """(N,): the rows that have a value in all of these columns; without names, all rows."""
        return np.logical_and.reduce([self.people >= 0, *(~np.isnan(self.columns[name]) for name in names)])

    def count(self, cells: Iterable[Array]) -> Tensor:
        """(C, 4): this site's part of the `Counts` of (N,) masks."""
        sizes = [(np.count_nonzero(np.bincount(self.people[cell])), int(cell.sum())) for cell in cells]
        counts = np.array([(n, rows, n > 0, min(n, ENOUGH_PEOPLE)) for n, rows in sizes], np.float64)
        return torch.from_numpy(counts.reshape(-1, 4))

    def shares(self, rows: Array) -> Array:
        """A weight for each row of a mask. A person's add up to 1, so a group has at least as many people as weight."""
        return 1 / np.bincount(self.people[rows])[self.people[rows]]

    def unusual(self, name: str, rows: Array, usual: int = 1) -> Array:
        """(N,): the rows whose number is not among this site's `usual` most common ones."""
        values, places = np.unique(self.columns[name][rows], return_inverse=True)
        common = values[np.argsort(-np.bincount(places, self.shares(rows)), kind="stable")[:usual]]
        return rows & ~np.isin(self.columns[name], common)

    def differing(self, groups: Sequence[Array], *values: Array) -> list[Array]:
        """For each of the groups' `pairs`, the people whose numbers of rows or sums of values differ between the two.

        If a value is the same at two visits, their sums differ only by the values of those who missed one.
        """
        columns = (np.ones(len(self.people)), *values)
        sums = [np.stack([np.bincount(self.people[rows], x[rows], len(rows)) for x in columns]) for rows in groups]
        return [(groups[a] | groups[b]) & (sums[a] != sums[b]).any(0)[self.people] for a, b in pairs(len(groups))]


def pairs(groups: int) -> list[tuple[int, int]]:
    """The groups whose people are compared: each with the next few."""
    return [(a, b) for a, b in combinations(range(groups), 2) if b - a <= NEIGHBOURS]


def is_dominated(people: Tensor, limit: int) -> bool:
    """Whether too few people have nearly all variation of a number. people: by distance from its middle, halving."""
    squares = 4.0 ** -torch.arange(len(people)).double()
    few = min(limit - 1, float(people.sum()) / 10)  # of any column, a large part of the people has most variation
    farthest = people.cumsum(0).clamp(max=few).diff(prepend=people.new_zeros(1))
    return bool(farthest @ squares > MOST_VARIATION * (people @ squares))


@dataclass(frozen=True, slots=True)
class Counts:
    """The sum of `SiteData.count` over all sites. Only the server sees it.

    total: (..., 4). limit: the largest `min_people` of the sites. repeated: rows that are not a person's first.
    """

    total: Tensor
    limit: int
    repeated: int = 0

    @staticmethod
    def sent(*shape: int) -> Sent:
        """The declaration for cells of this shape."""
        return Sent((*shape, 4), MOST)

    def __getitem__(self, index: Any) -> Counts:
        return replace(self, total=self.total[index])

    @property
    def people(self) -> Tensor:
        return self.total[..., 0]

    @property
    def rows(self) -> Tensor:
        return self.total[..., 1]

    @property
    def sites(self) -> Tensor:
        """The number of sites that have anyone in the cell."""
        return self.total[..., 2]

    @property
    def widespread(self) -> Tensor:
        """Whether there are enough people for a sum of values, even without those of any two sites."""
        return (self.total[..., 3] >= FEWEST_SITES * ENOUGH_PEOPLE) & (self.people >= self.limit)

    def small(self, sites: int = CELL_SITES) -> Tensor:
        """The cells with too few people, or at fewer sites than this. An empty cell shows nobody."""
        return (self.people > 0) & ((self.people < self.limit) | (self.sites < sites))

    def require(self, group: str, remedy: str, sites: int = CELL_SITES) -> None:
        """Raise OperatorError, without a count, if a cell is small."""
        if self.small(sites).any():
            raise self.refusal(group, remedy, sites)

    def refusal(self, group: str, remedy: str, sites: int = CELL_SITES) -> OperatorError:
        where = ", or only one site has them" if sites > 1 else ""
        return OperatorError(f"{group} has fewer than {self.limit} people{where}: {remedy}")

    def with_complements(self, hidden: Tensor, sites: int = CELL_SITES) -> Tensor:
        """(C,): the hidden lines of a table, and as many more as it takes for its totals to reveal no small group.

        The counts are (C,), or (C, columns) if each column has a published total. The last line is hidden last.
        """
        people = self.people.reshape(len(hidden), -1)
        spread = self.sites.reshape(len(hidden), -1)
        hidden = hidden.clone()
        order = people.sum(1).index_fill(0, torch.tensor(len(hidden) - 1), MOST).argsort(stable=True)
        while True:
            group = people * hidden[:, None]
            fewest = torch.maximum(group.amax(0), group.sum(0) - self.repeated)  # a person may be in several lines
            exposed = (fewest > 0) & ((fewest < self.limit) | ((spread * hidden[:, None]).amax(0) < sites))
            helpful = ~hidden & (people[:, exposed] > 0).any(1)
            if not helpful.any():
                return hidden
            hidden[order[helpful[order]][0]] = True
