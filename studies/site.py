"""A site's table as the data of a run: the task `study:map.toml`, without a line of Python at the site."""

import hashlib
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from torch.utils.data import Dataset

from murmur.protocol.encoding import sha256_hex
from murmur.protocol.errors import OperatorError
from murmur.protocol.studies import MIN_PEOPLE, SiteStatus
from murmur.studies.disclosure.memory import PEOPLE, RELEASE, ROW_IDS, Memory, Snapshot, changed_people
from murmur.tables.check import ColumnCheck, Level, check_site, check_table, refuse_red_columns
from murmur.tables.clean_table import number_people, person_keys
from murmur.tables.study import Mapping as TableMapping
from murmur.tables.study import Study, load_mapping_and_dictionary, read_columns
from murmur.tables.values import Value

from .design import Array, encode_column


class StudySite:
    """The task of a study. It has only data, a `StudyTable`, for algorithms that compute from columns."""

    def __init__(self, mapping: str | Path, **policy: Any) -> None:
        self._table = StudyTable(Path(mapping), **policy)

    def data(self, split: str) -> StudyTable | None:
        return self._table if split == "train" else None


class StudyTable(Dataset[Any]):
    """A site's table with the site's rules for disclosure. As a data set it has one example, which is the table itself.

    Args:
        mapping: The path of map.toml, which names the table and the dictionary that the site has accepted.
        memory: The folder of the site's `Memory`. Without it, no rows are frozen and no row sets are compared, which
            suits one person who holds all tables.
        min_people: The site's minimum cell size. This and the next two arguments are from the site's policy.
        require_padding: Whether the site demands padding, even if the dictionary does not.
        totals_agreed: Whether the site has agreed that results without it may reveal its totals.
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
        self._latest = Snapshot()  # without a memory, this keeps the rows between the rounds of a run
        self.memory = Memory(Path(memory)) if memory else None
        self.min_people = min_people
        self.totals_agreed = totals_agreed

    def __len__(self) -> int:
        return 1

    def __getitem__(self, index: int) -> StudyTable:
        if index:
            raise IndexError(index)
        return self

    @property
    def pads(self) -> bool:
        """Whether the site or the dictionary that it has accepted demands padding."""
        if self._require_padding:
            return True
        _, dictionary = self._load_files()
        return dictionary.pads

    def rows(
        self, run_dictionary: Study, sha256: str = "", release: int = 1, *, renew: bool | None = None
    ) -> tuple[Snapshot, dict[str, Array], tuple[int, int]]:
        """Return the rows from which the site answers a run.

        A site answers from a frozen copy of its table, because two answers that differ by a few new rows would reveal
        them. It freezes its current rows only if the copy lacks a column, or if the study has a new release and the
        server asks for renewal.

        Args:
            run_dictionary: The part of the dictionary that the run uses.
            sha256: The hash of the whole dictionary, which must be the one that the site has accepted. Empty for any.
            release: The study's release.
            renew: None in a run's first sum, which counts the changed people. Afterwards, whether all sites together
                have enough of them to take in the changes.

        Returns:
            The frozen table; the run's encoded columns in it, by name; and two counts of the people whose current rows
            differ from the frozen ones: those that a new release may take in now, and all. Both are 0 after the first
            sum.

        Raises:
            OperatorError: The site has accepted another dictionary, one of the columns does not fit it, or reading a
                corrected column would also take in changes that wait for a release.
        """
        mapping, dictionary = self._load_files()
        _check_dictionary(run_dictionary, sha256, dictionary)
        keys = {name: _column_key(name, dictionary, mapping) for name in run_dictionary.columns}

        table = self.memory.frozen_table() if self.memory else self._latest
        is_first_sum = renew is None
        has_all_columns = {*keys.values()} <= table.keys()
        is_new_release = table.get(RELEASE, release) != release

        changed = 0
        if is_first_sum or not has_all_columns or (is_new_release and renew):
            current = self._read_current([*keys], mapping, dictionary)
            if self.memory and has_all_columns and is_first_sum:
                changed = changed_people(table, current)
            else:
                if self.memory and not is_new_release:
                    _check_other_columns(table, current)
                table = self.memory.freeze(current, release) if self.memory else current
                self._latest = table
        elif self.memory and is_new_release:
            self.memory.freeze(table, release)  # too few people have changed, so the old rows serve this release too

        columns = {name: table[key] for name, key in keys.items()}
        changed_for_release = changed if is_new_release else 0
        return table, columns, (changed_for_release, changed)

    def _read_current(self, names: Sequence[str], mapping: TableMapping, dictionary: Study) -> Snapshot:
        """Read the named columns from the site's file, and return them encoded, with the people of the rows.

        With a memory, all other columns that fit the study are read too, so that later questions get the same rows.

        Raises:
            OperatorError: A named column, or the one that identifies people, does not fit the study (is "red").
        """
        needed = [*names, dictionary.person] if dictionary.person else names
        checks = self._check_columns(needed, mapping, dictionary)
        needed_checks = [check for check in checks if check.name in needed]
        refuse_red_columns(needed_checks, self._path)

        values_by_column = {check.name: check.values for check in checks if check.level != Level.RED}
        identifiers = values_by_column.pop(dictionary.person, None)
        if not identifiers:
            identifiers = [None] * len(values_by_column[names[0]])

        table = _identify_rows(identifiers)
        for name, values in values_by_column.items():
            column = dictionary.columns[name]
            if column.type != "text":
                table[_column_key(name, dictionary, mapping)] = encode_column(column, values)
        return table

    def _load_files(self) -> tuple[TableMapping, Study]:
        return load_mapping_and_dictionary(self._path)

    def _check_columns(self, needed: Sequence[str], mapping: TableMapping, dictionary: Study) -> list[ColumnCheck]:
        if self.memory:
            return check_site(mapping, dictionary)[1]
        return check_table(read_columns(mapping.table, mapping, needed), dictionary.part(needed), mapping)


class UnchangingSite(StudySite):
    """A site on this machine that reads its files once, for many analyses in a row.

    Raises:
        OperatorError: The table can't be read.
    """

    def __init__(self, mapping: Path) -> None:
        table = _UnchangingTable(mapping)
        self._table = table
        self.status = _status_of(mapping, table.checks)


class _UnchangingTable(StudyTable):
    def __init__(self, mapping: Path) -> None:
        super().__init__(mapping)
        self._files = load_mapping_and_dictionary(mapping)
        _, self.checks = check_site(*self._files)

    def _load_files(self) -> tuple[TableMapping, Study]:
        return self._files

    def _check_columns(self, needed: Sequence[str], mapping: TableMapping, dictionary: Study) -> list[ColumnCheck]:
        return [check for check in self.checks if check.name in needed]


def site_status(path: Path) -> SiteStatus:
    """Return how the table of a map.toml on this machine fits its study. Raise OperatorError if it can't be read."""
    _, checks = check_site(*load_mapping_and_dictionary(path))
    return _status_of(path, checks)


def _status_of(path: Path, checks: Sequence[ColumnCheck]) -> SiteStatus:
    red = tuple(check.name for check in checks if check.level == Level.RED)
    yellow = tuple(check.name for check in checks if check.level == Level.YELLOW and not check.private)
    return SiteStatus(site=str(path), online=True, red=red, yellow=yellow)


def _check_dictionary(run_dictionary: Study, sha256: str, accepted: Study) -> None:
    """Raise OperatorError unless a run's dictionary is a part of the one that the site has accepted.

    A run may choose columns, their roles and the event. It may not use the column that identifies people.
    """
    if sha256 and accepted.sha256 != sha256:
        raise OperatorError("a site has another version of the study: check its table again").without_data()

    for name, column in run_dictionary.columns.items():
        if name == accepted.person:
            raise OperatorError(f"{name} identifies people, so no run may use it").without_data()
        if name not in accepted.columns or accepted.columns[name].model_copy(update={"event": column.event}) != column:
            message = f"the run defines {name} differently from the accepted dictionary: publish the change"
            raise OperatorError(message).without_data()


def _check_other_columns(frozen: Snapshot, current: Snapshot) -> None:
    """Raise OperatorError if new rows would replace the frozen ones, while their results still count as current."""
    if changed_people(frozen, current):
        raise OperatorError(
            "this question needs a new or corrected column, but the site's rows have changed too: run murmur study "
            "release, then ask this question first"
        ).without_data()


def _column_key(name: str, dictionary: Study, mapping: TableMapping) -> str:
    """Return a column's key in a frozen table: a hash of its definition and of how it and the people are read.

    The key changes with the column's meaning, so a corrected unit or code never leaves old values in use. That
    includes the categories' labels, because a table may have these instead of the codes.
    """
    column = dictionary.columns[name]
    definition = column.model_dump(exclude_defaults=True, exclude={"label", "event", "usual", "ordered"})
    sources = [mapping.source(name), mapping.source(dictionary.person)]
    source_settings = [source.model_dump(exclude_defaults=True, exclude={"guess", "confirmed"}) for source in sources]
    return sha256_hex(repr((name, definition, dictionary.person, source_settings, mapping.rows)).encode())


def _identify_rows(identifiers: Sequence[Value]) -> Snapshot:
    """Return the number of each row's person, and a hash that recognizes the row in a later table.

    People are numbered in the order of their first row. A row's hash is of its person and its position among that
    person's rows. A row without an identifier is a separate person, known by its position in the table.
    """
    rows_so_far = Counter[Value | tuple[int]]()
    row_hashes = bytearray()
    for key in person_keys(identifiers):
        rows_so_far[key] += 1
        row_hashes += hashlib.blake2b(repr((key, rows_so_far[key])).encode(), digest_size=8).digest()

    people = np.array(number_people(identifiers), np.int64)
    return {PEOPLE: people, ROW_IDS: np.frombuffer(row_hashes, np.uint64)}
