"""Finds the column that may identify people with several rows, by its values. A person has to confirm it."""

from collections.abc import Collection, Sequence
from typing import NamedTuple

import numpy as np

from .grid import find
from .infer import without_missing
from .read import Table

LEAST_PEOPLE = 25  # fewer values are more likely a category
LEAST_REPEATS = 15  # rows beyond each person's first
AGREEMENT = 0.97  # of a person's rows in a trait such as sex, which allows for some typing errors
MOST_COMMON = 0.85  # rows agree by chance in a column whose most common value has a larger share
ROWS_READ = 20_000  # of each table


class RepeatedPeople(NamedTuple):
    """A possible identifier with its number of values, and the columns that are constant within each value."""

    column: str
    people: int
    traits: list[str]


def find_repeated_people(tables: Sequence[Table], besides: Collection[str] = ()) -> RepeatedPeople | None:
    """Return the most likely identifier of people with several rows, or None. `besides` are known to be none.

    Its values repeat. Some other column is constant within each value, or the rows of each value are adjacent. Age also
    decides an age group, but it does so in the same way in all tables, while each table has other people.
    """
    names = [name for name in tables[0].columns if all(find([*table.columns], name) for table in tables)]
    site_of_row = np.repeat(np.arange(len(tables)), [min(len(table), ROWS_READ) for table in tables])
    codes = {name: _codes(name, tables) for name in names}
    varying = {name: column for name, column in codes.items() if _varies_within_tables(column, site_of_row)}

    candidates: list[RepeatedPeople] = []
    for name, column in varying.items():
        rows, earlier_rows = _repeats(column * len(tables) + site_of_row, is_known=column >= 0)
        people = int((column >= 0).sum()) - len(rows)
        is_category = people < LEAST_PEOPLE or column.max() + 1 < LEAST_PEOPLE / 2
        if name in besides or is_category or len(rows) < LEAST_REPEATS:
            continue

        traits = [other for other in varying if other != name and _agrees(varying[other], rows, earlier_rows)]
        are_adjacent = np.mean(column[rows] == column[rows - 1]) >= AGREEMENT
        if column.max() + 1 >= AGREEMENT * people:  # hardly any value is in two tables
            is_candidate = bool(traits) or are_adjacent
        else:
            later, earlier = _repeats(column, is_known=column >= 0)
            across = site_of_row[later] != site_of_row[earlier]
            is_candidate = not all(_agrees(varying[trait], later[across], earlier[across]) for trait in traits)
        if is_candidate:
            candidates.append(RepeatedPeople(name, people, traits))
    return max(candidates, key=lambda candidate: (len(candidate.traits), candidate.people), default=None)


def _codes(name: str, tables: Sequence[Table]) -> np.ndarray:
    """Return a number for each row's value in all tables, or -1 if it is missing."""
    cells: list[str] = []
    for table in tables:
        headers = [*table.columns]
        cells += table.columns[headers[find(headers, name)[0]]][:ROWS_READ]
    known = [cell for cell in dict.fromkeys(cells) if without_missing([cell])]
    code_of = {cell: code for code, cell in enumerate(known)}
    return np.array([code_of.get(cell, -1) for cell in cells], dtype=np.int64)


def _varies_within_tables(column: np.ndarray, site_of_row: np.ndarray) -> bool:
    by_site = [column[site_of_row == site] + 1 for site in np.unique(site_of_row)]
    return sum(int(np.bincount(codes).max()) for codes in by_site) <= MOST_COMMON * len(column)


def _repeats(keys: np.ndarray, is_known: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the rows whose key has occurred before, and for each the first row with that key."""
    _, first_rows, key_of_row = np.unique(keys, return_index=True, return_inverse=True)
    first_of_row = first_rows[key_of_row]
    rows = np.flatnonzero((first_of_row < np.arange(len(keys))) & is_known)
    return rows, first_of_row[rows]


def _agrees(column: np.ndarray, rows: np.ndarray, earlier_rows: np.ndarray) -> bool:
    """Return whether these pairs of rows have equal values, and not just because nearly all of them have the same."""
    varies = np.bincount(column[rows] + 1).max() <= AGREEMENT * len(rows)
    return bool(varies and np.mean(column[rows] == column[earlier_rows]) >= AGREEMENT)
