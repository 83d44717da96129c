"""The spreadsheet of an import: which columns identify images, and which are labels."""

import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from murmur.protocol.errors import OperatorError
from murmur.tables.grid import Written, clean, find, fold_name
from murmur.tables.read import Format, Table, read_table
from murmur.tables.values import is_ambiguous

from .headers import KEYS

SPELLINGS = {  # besides the tag's own name. Letter case, spaces and punctuation don't matter.
    "SeriesInstanceUID": ("Series Instance UID", "Series UID"),
    "StudyInstanceUID": ("Study Instance UID", "Study UID"),  # StudyID is another tag
    "AccessionNumber": ("Accession Number", "Accession", "Accession No", "Accession Nr", "Accession Num", "Acc No"),
    "PatientID": ("Patient ID", "Patient", "Pat ID", "MRN", "Medical Record Number"),
}


@dataclass(frozen=True, kw_only=True, slots=True)
class Row:
    """One row of the spreadsheet.

    Attributes:
        number: Its number, as spreadsheet programs show it.
        identifiers: Its cell for each tag that has a column.
        person: Its cell in the column `person`, or None if there is no such column.
        labels: Its other cells, unchanged.
    """

    number: int
    identifiers: dict[str, str]
    person: str | None
    labels: tuple[str, ...]


@dataclass(frozen=True, kw_only=True, slots=True)
class Sheet:
    """A spreadsheet with labels.

    Attributes:
        key: The tag by which rows and series are joined.
        identifier_columns: The column of the key, and those of other tags, which must agree with the files.
        label_columns: The names of the other columns, except `person`.
        rows: The rows below the column names.
        notes: How the file was read.
    """

    key: str
    identifier_columns: dict[str, str]
    label_columns: list[str]
    rows: list[Row]
    notes: list[str]

    def name_of(self, row: Row) -> str:
        return f"row {row.number} ({row.identifiers[self.key] or 'empty'})"


def read_sheet(path: Path, key: str = "", sheet_name: str = "") -> Sheet:
    """Read a table of labels.

    Args:
        path: The file.
        key: "TAG" or "TAG=COLUMN". The default is the most specific tag that has a column.
        sheet_name: The sheet of a workbook.

    Raises:
        OperatorError: The table can't be read, has no key or no labels, or has a column `file`.
    """
    if not path.is_file():
        raise OperatorError(f"there is no file {path}: correct --labels")
    stated_tag, stated_column = _parse_key(key)
    stated_format = Format(sheet=sheet_name)
    if stated_column:
        table = read_table(path, [stated_column], stated_format, whole=True)
    else:
        table = _locate_table(path, stated_format)

    names = list(table.columns)
    columns = _identifier_columns(path, names, stated_tag, stated_column)
    tag = stated_tag or next(iter(columns), "")
    if tag not in columns:
        raise OperatorError(
            f"{path.name} has no column for {tag or ' or '.join(KEYS)}; it has {', '.join(names)}. "
            f'Name the column, as in --key "{tag or "AccessionNumber"}={names[0]}"'
        )

    other_names = [name for name in names if name not in columns.values()]
    person_column = next((name for name in other_names if fold_name(name) == "person"), None)
    label_columns = [name for name in other_names if name != person_column]
    if find(label_columns, "file"):
        raise OperatorError(f"{path.name} has a column 'file', which the import writes itself: rename or delete it")
    if not label_columns:
        raise OperatorError(f"{path.name} has only identifiers: add a column such as 'label'")

    rows = [
        Row(
            number=number,
            identifiers={tag: clean(table.columns[name][index]) for tag, name in columns.items()},
            person=clean(table.columns[person_column][index]) if person_column else None,
            labels=tuple(table.columns[name][index] for name in label_columns),
        )
        for index, number in enumerate(table.rows)
    ]
    return Sheet(
        key=tag,
        identifier_columns=columns,
        label_columns=label_columns,
        rows=rows,
        notes=[f"{path.name}: {note}" for note in (*table.notes, *_ambiguous_numbers(table, label_columns))],
    )


def _ambiguous_numbers(table: Table, names: list[str]) -> list[str]:
    """Return a note for each column with text such as 1,125 among stored numbers, whose points would decide it."""
    notes = list[str]()
    for name in names:
        cells = table.columns[name]
        has_stored_fractions = any(type(cell) is Written and "." in cell for cell in cells)
        if has_stored_fractions and (text := next(filter(is_ambiguous, cells), "")):
            notes.append(f"{name} has the text {text} among numbers, and is read with decimal points: check that cell")
    return notes


def _parse_key(key: str) -> tuple[str, str]:
    """Return the tag and the column of "TAG=COLUMN". Each is "" if it is not stated."""
    name, _, column = key.partition("=")
    tag = _tag_of(name)
    if key and not tag:
        raise OperatorError(f'--key must begin with one of {", ".join(KEYS)}, as in --key "AccessionNumber={name}"')
    return tag, column.strip()


def _locate_table(path: Path, stated_format: Format) -> Table:
    """Read the table. If titles or other sheets hide it, look for a row with a usual name of a key."""

    def search() -> Table | None:
        for tag in KEYS:
            for name in (tag, *SPELLINGS[tag]):
                with suppress(OperatorError):
                    return read_table(path, [name], stated_format, whole=True)
        return None

    try:
        table = read_table(path, (), stated_format)
    except OperatorError:
        if table := search():
            return table
        raise
    return table if any(map(_tag_of, table.header_names)) else search() or table


def _identifier_columns(path: Path, names: list[str], stated_tag: str, stated_column: str) -> dict[str, str]:
    """Return the column of each tag that has one, with the most specific tag first."""
    key_names = [names[position] for position in find(names, stated_column)] if stated_column else []
    columns: dict[str, str] = {}
    for tag in KEYS:
        matches = [name for name in names if _tag_of(name) == tag and name not in key_names]
        if tag == stated_tag and key_names:
            matches = key_names
        if len(matches) > 1:
            raise OperatorError(f"{path.name} has several columns for {tag}: {', '.join(matches)}. Keep one")
        if matches:
            columns[tag] = matches[0]
    return columns


def _tag_of(name: str) -> str:
    """Return the tag that a column name means, or ""."""
    letters = _letters(name)
    return next((tag for tag in KEYS if letters in map(_letters, SPELLINGS[tag])), "")


def _letters(name: str) -> str:
    return re.sub(r"[\W_]", "", fold_name(name))
