"""A site's table as the data of a run: the task `study:map.toml`, without a line of Python at the site."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from torch.utils.data import Dataset

from murmur import Site
from murmur.protocol.data_contract import refuse_data
from murmur.protocol.errors import OperatorError
from murmur.protocol.studies import SiteStatus
from murmur.tables.check import Level, check_site, check_table
from murmur.tables.study import Mapping as TableMapping
from murmur.tables.study import Study, load_mapping, load_study, read_columns
from murmur.tables.values import Value

from .design import Array, encoded

ENOUGH_PEOPLE = 10  # with fewer, a site does not count as one of the three that a sum needs
PEOPLE = ""  # key of an additional column: a number for each row's person, from 0
KEPT = 4  # selections of columns that stay in memory: each run needs one, in all of its rounds


class StudySite:
    """The task of a study: data alone, for algorithms that compute from columns. mapping: path of map.toml."""

    def __init__(self, mapping: str | Path) -> None:
        self._table = StudyTable(Path(mapping))

    def data(self, split: str) -> StudyTable | None:
        return self._table if split == "train" else None


class StudyTable(Dataset[Any]):
    """A site's table, a data set of one example. It is read anew for each run."""

    def __init__(self, mapping: Path) -> None:
        self._mapping, self._kept = mapping, dict[tuple[str, ...], dict[str, Array]]()

    def __len__(self) -> int:
        return 1

    def __getitem__(self, at: int) -> StudyTable:
        if at:
            raise IndexError(at)
        return self

    def columns(self, names: Sequence[str], *, study: str = "", anew: bool = False) -> dict[str, Array]:
        """Columns as numbers (see `encoded`), and PEOPLE. study: SHA-256 of the run's dictionary; empty: any.

        Raises OperatorError if the site has accepted another dictionary, or if one of the columns doesn't fit.
        """
        key = (study, *names)
        if anew or key not in self._kept:
            dictionary, values = site_values(self._mapping, names, study=study)
            self._kept.pop(key, None)
            self._kept[key] = {name: encoded(dictionary.columns[name], values[name]) for name in names}
            self._kept[key][PEOPLE] = _people(values.get(dictionary.person) or [None] * len(values[names[0]]))
            for old in list(self._kept)[:-KEPT]:
                del self._kept[old]
        return self._kept[key]


def study_columns(site: Site, names: Sequence[str], study: str) -> dict[str, Array]:
    """What an algorithm's `work` computes from. Raises as `StudyTable.columns`."""
    table = site.data()
    if not isinstance(table, StudyTable):
        raise OperatorError("the run is for a study, but the site's task is not: set study = … in client.toml")
    return table.columns(names, study=study, anew=site.round == 1)


def count_people(columns: Mapping[str, Array], rows: Array) -> int:
    """The number of different people in these rows, a mask."""
    return len(np.unique(columns[PEOPLE][rows]))


def has_enough(columns: Mapping[str, Array], rows: Array) -> bool:
    """Whether these rows come from enough different people for this site to count."""
    return count_people(columns, rows) >= ENOUGH_PEOPLE


def site_status(path: Path) -> SiteStatus:
    """How the table of a mapping on this machine fits its study. Raises OperatorError if it can't be read."""
    columns = check_site(*_load(path))[1]
    red, yellow = (tuple(c.name for c in columns if c.level == level) for level in (Level.RED, Level.YELLOW))
    return SiteStatus(site=str(path), online=True, red=red, yellow=yellow)


def site_values(path: Path, names: Sequence[str], *, study: str = "") -> tuple[Study, dict[str, Sequence[Value]]]:
    """The study that a site has accepted, and columns of its table in the study's units and codes. Raises as above."""
    mapping, dictionary = _load(path)
    if study and dictionary.sha256 != study:
        raise OperatorError(f"{path} is for another version of the study: check the table again")
    if dictionary.person in names:
        raise OperatorError(f"{dictionary.person} identifies people, so no run may use it")
    names = [*names, dictionary.person] if dictionary.person else names
    checked = check_table(read_columns(mapping.table, mapping, names), dictionary.part(names), mapping)
    red = [column for column in checked if column.level == Level.RED]
    refuse_data({f"{column.name}: does not fit the study": f"{path}: {column.said}" for column in red})
    return dictionary, {column.name: column.values for column in checked}


def _load(path: Path) -> tuple[TableMapping, Study]:
    mapping = load_mapping(path)
    if not mapping.table or not mapping.study:
        raise OperatorError(f"{path} needs the paths study = … and table = …, above [columns]")
    return mapping, load_study(Path(mapping.study))


def _people(identifiers: Sequence[Value]) -> Array:
    """(N,): people numbered in the order of their first row. A row without an identifier is a separate person."""
    numbers: dict[Value | tuple[int], int] = {}
    keys = ((row,) if person is None else person for row, person in enumerate(identifiers))
    return np.array([numbers.setdefault(key, len(numbers)) for key in keys], np.int64)
