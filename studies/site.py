"""A site's table as the data of a run: the task `study:map.toml`, without a line of Python at the site."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from torch.utils.data import Dataset

from murmur.protocol.data_contract import refuse_data
from murmur.protocol.encoding import sha256_hex
from murmur.protocol.errors import OperatorError
from murmur.protocol.studies import MIN_PEOPLE, SiteStatus
from murmur.studies.disclosure.memory import PEOPLE, RELEASE, ROW_IDS, Memory, Snapshot, changed_people
from murmur.tables.check import Level, check_site, check_table
from murmur.tables.study import Mapping as TableMapping
from murmur.tables.study import Study, load_mapping, load_study, read_columns
from murmur.tables.values import Value

from .design import Array, encoded


class StudySite:
    """The task of a study: data alone, for algorithms that compute from columns. See `StudyTable`."""

    def __init__(self, mapping: str | Path, **policy: Any) -> None:
        self._table = StudyTable(Path(mapping), **policy)

    def data(self, split: str) -> StudyTable | None:
        return self._table if split == "train" else None


class StudyTable(Dataset[Any]):
    """A site's table with its limits, a data set of one example. mapping: path of map.toml.

    memory: the folder of the site's `Memory`. Without it, nothing is frozen or compared: one person holds all tables.
    The other arguments are from the site's policy.
    """

    def __init__(
        self,
        mapping: Path,
        *,
        memory: str = "",
        min_people: int = MIN_PEOPLE,
        require_padding: bool = False,
        totals_agreed: bool = False,
    ) -> None:
        self._path = mapping
        self._require_padding = require_padding
        self._latest = Snapshot()
        self.memory = Memory(Path(memory)) if memory else None
        self.min_people = min_people
        self.totals_agreed = totals_agreed

    def __len__(self) -> int:
        return 1

    def __getitem__(self, at: int) -> StudyTable:
        if at:
            raise IndexError(at)
        return self

    @property
    def pads(self) -> bool:
        """Whether the site or the dictionary that it has accepted demands padding."""
        return self._require_padding or _load(self._path)[1].differences == "pad"

    def rows(
        self, about: Study, sha256: str = "", release: int = 1, *, renew: bool | None = None
    ) -> tuple[Snapshot, dict[str, Array], tuple[int, int]]:
        """The frozen table, the run's columns in it, and the people who have changed: for this release, and at all.

        about, sha256: the run's dictionary, and the hash of the whole one; empty: any. renew: None in a run's first
        sum, which counts the changes; then whether all sites together have enough of them.
        Raises OperatorError if the site has accepted another dictionary, or if one of the columns doesn't fit.
        """
        mapping, dictionary = _load(self._path)
        _check_dictionary(about, sha256, dictionary)
        keys = {name: _key(name, dictionary, mapping) for name in about.columns}
        table = self.memory.frozen() if self.memory else self._latest
        changed = 0
        usable = {*keys.values()} <= table.keys()
        due = table.get(RELEASE, release) != release
        if renew is None or not usable or (due and renew):
            current = self._read([*keys], mapping, dictionary)
            if self.memory and usable and renew is None:
                changed = changed_people(table, current)
            else:
                table = self._latest = self.memory.freeze(current, release) if self.memory else current
        elif self.memory and due:
            self.memory.freeze(table, release)
        return table, {name: table[key] for name, key in keys.items()}, (changed if due else 0, changed)

    def _read(self, names: Sequence[str], mapping: TableMapping, dictionary: Study) -> Snapshot:
        """These columns; with a memory also all others that fit, so that later questions get the same rows."""
        needed = [*names, dictionary.person] if dictionary.person else names
        if self.memory:
            checked = check_site(mapping, dictionary)[1]
        else:
            checked = check_table(read_columns(mapping.table, mapping, needed), dictionary.part(needed), mapping)
        red = [column for column in checked if column.level == Level.RED and column.name in needed]
        refuse_data({f"{column.name}: does not fit the study": f"{self._path}: {column.said}" for column in red})
        values = {column.name: column.values for column in checked if column.level != Level.RED}
        table = _people(values.pop(dictionary.person, None) or [None] * len(values[names[0]]))
        for name, own in values.items():
            if (column := dictionary.columns[name]).type != "text":
                table[_key(name, dictionary, mapping)] = encoded(column, own)
        return table


def site_status(path: Path) -> SiteStatus:
    """How the table of a mapping on this machine fits its study. Raises OperatorError if it can't be read."""
    columns = check_site(*_load(path))[1]
    red, yellow = (tuple(c.name for c in columns if c.level == level) for level in (Level.RED, Level.YELLOW))
    return SiteStatus(site=str(path), online=True, red=red, yellow=yellow)


def _load(path: Path) -> tuple[TableMapping, Study]:
    mapping = load_mapping(path)
    if not mapping.table or not mapping.study:
        raise OperatorError(f"{path} needs the paths study = … and table = …, above [columns]")
    return mapping, load_study(Path(mapping.study))


def _check_dictionary(about: Study, sha256: str, accepted: Study) -> None:
    """A run may choose columns, their roles and the event. Everything else must be as the site has accepted it."""
    if sha256 and accepted.sha256 != sha256:
        raise OperatorError("a site has another version of the study: check its table again").without_data()
    for name, column in about.columns.items():
        if name == accepted.person:
            raise OperatorError(f"{name} identifies people, so no run may use it").without_data()
        if name not in accepted.columns or accepted.columns[name].model_copy(update={"event": column.event}) != column:
            message = f"the run defines {name} differently from the accepted dictionary: publish the change"
            raise OperatorError(message).without_data()


def _key(name: str, dictionary: Study, mapping: TableMapping) -> str:
    """It changes with the column's meaning, so a corrected unit or code never leaves old values in use."""
    column = dictionary.columns[name].model_dump(exclude_defaults=True, exclude={"label", "labels", "event", "usual"})
    sources = [mapping.source(one) for one in (name, dictionary.person)]
    read = [source.model_dump(exclude_defaults=True, exclude={"guess", "confirmed"}) for source in sources]
    return sha256_hex(repr((name, column, dictionary.person, read, mapping.rows)).encode())


def _people(identifiers: Sequence[Value]) -> Snapshot:
    """People numbered in the order of their first row, and a hash that recognizes each row in a later table.

    A row without an identifier is a separate person, known by its position.
    """
    numbers = dict[Value | tuple[int], int]()
    seen = Counter[Value | tuple[int]]()
    hashes = bytearray()
    keys = [(row,) if person is None else person for row, person in enumerate(identifiers)]
    for key in keys:
        seen[key] += 1
        hashes += hashlib.blake2b(repr((key, seen[key])).encode(), digest_size=8).digest()
    people = np.array([numbers.setdefault(key, len(numbers)) for key in keys], np.int64)
    return {PEOPLE: people, ROW_IDS: np.frombuffer(hashes, np.uint64)}
