"""The rows of a site's table or JSON file, and the columns that a task uses."""

import ast
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from murmur.protocol.errors import OperatorError
from murmur.tables.files.formats import format_of
from murmur.tables.grid import Written, find
from murmur.tables.read import Format, column_positions, read_table
from murmur.tables.values import DASHES, MISSING

from .json_rows import check_list_lengths, read_json_rows
from .problems import Unusable

Row = Mapping[str, Any]

# What databases, R, pandas and spreadsheets write where they have no value.
_NO_VALUE_MARK = re.compile(r"NULL|null|\\N|NA|<NA>|NaN|nan|#N/A|#NV|#[A-Z/0]+[!?]|Err:\d{3}")


@dataclass(frozen=True, kw_only=True, slots=True)
class Rows:
    """The content of a table or JSON file.

    Attributes:
        by_number: Each row by its number in the file. Rows of a JSON file may lack some columns.
        columns: The names of all columns, as the file spells them.
        notes: What the reader left out or assumed.
        value_labels: By column, the label that a statistics file has for each code.
    """

    by_number: dict[int, Row]
    columns: list[str]
    notes: list[str] = field(default_factory=list[str])
    value_labels: dict[str, dict[str, str]] = field(default_factory=dict[str, dict[str, str]])


def read_rows(
    path: Path, required: Sequence[str], sheet: str = "", *, has_header: bool = True, is_ragged: bool = False
) -> Rows:
    """Read all rows of a JSON file, a JSON Lines file or a table.

    Args:
        path: The file.
        required: The columns that a table must have, in any spelling. JSON files are not checked for them.
        sheet: The sheet of a workbook, if several have these columns.
        has_header: Whether a row of a table names the columns. Otherwise they are called 1, 2, 3 and so on.
        is_ragged: Whether the rows of a JSON file may be lists of different lengths.

    Raises:
        OperatorError: The file is missing, empty or malformed, or a table lacks a column. The message may quote it.
    """
    if not path.is_file():
        raise OperatorError(f"there is no file {path}")
    if path.suffix.lower() == ".xml":
        raise OperatorError(f"{path.name} is XML, which is not read: convert it to CSV or JSON Lines")
    if is_json(path):
        rows, notes = read_json_rows(path)
        if not rows:
            raise OperatorError(f"{path.name} is empty")
        if not is_ragged:
            check_list_lengths(rows, path.name)
        return Rows(by_number=rows, columns=_columns_of(rows.values()), notes=notes)

    stated_format = Format(sheet=sheet, header=None if has_header else False, keep_controls=True)
    table = read_table(path, required, stated_format, whole=True)
    column_positions(path, table.header_names, required)  # refuses a column that occurs twice
    numbered_rows = zip(table.rows, *table.columns.values(), strict=True)
    rows = {number: dict(zip(table.columns, cells, strict=True)) for number, *cells in numbered_rows}
    return Rows(by_number={**rows}, columns=[*table.columns], notes=table.notes, value_labels=table.labels)


def with_parsed_lists(rows: Rows, name: str) -> Rows:
    """Return a table's rows with a list in the column `name` wherever its text is one, as JSON or Python writes it."""
    columns = [rows.columns[position] for position in find(rows.columns, name)]
    by_number: dict[int, Row] = {
        number: {**row, **{column: _parsed(row[column]) for column in columns}}
        for number, row in rows.by_number.items()
    }
    return replace(rows, by_number=by_number)


def with_renamed_column(rows: Rows, name: str, new_name: str) -> Rows:
    by_number: dict[int, Row] = {number: {**row, new_name: row.get(name)} for number, row in rows.by_number.items()}
    columns = [new_name if column == name else column for column in rows.columns]
    return replace(rows, by_number=by_number, columns=columns)


def with_constant_column(rows: Rows, name: str, value: str) -> Rows:
    by_number: dict[int, Row] = {number: {**row, name: value} for number, row in rows.by_number.items()}
    return replace(rows, by_number=by_number, columns=[*rows.columns, name])


def as_table(rows: Mapping[int, Row]) -> list[Sequence[Any]]:
    """Return a header with the columns of all rows, followed by the rows. The first column is the row's number."""
    names = _columns_of(rows.values())
    table: list[Sequence[Any]] = [("row", *names)]
    for number, row in rows.items():
        cells = [row.get(name, "") for name in names]
        table.append((number, *cells))
    return table


def cell(row: Row, column: str) -> str:
    """Return a row's value as text, which is empty if the row has none. Raises Unusable for a list or an object."""
    value = row.get(column)
    if isinstance(value, list | dict):
        raise Unusable(f"a row has several values as its {column}", "keep one")
    if value is None or value != value:  # pandas writes a missing value as NaN
        return ""
    if isinstance(value, float) and value.is_integer():  # and the label 1 as 1.0
        value = int(value)

    text = str(value).strip()
    has_decimal_point = isinstance(value, Written | int | float)  # whatever the language of the file is
    return Written(text) if has_decimal_point else text


def filled_cell(row: Row, column: str) -> str:
    """Return a row's value as text. Raises Unusable if it has none."""
    text = cell(row, column)
    if not text:
        raise Unusable(f"a row has no {column}", "fill it in, remove the row, or correct the option columns")
    return text


def is_no_value_mark(text: str) -> bool:
    """Return whether a text is what a program writes instead of a value, such as NULL or #NAME?."""
    return bool(_NO_VALUE_MARK.fullmatch(text))


def names_nobody(person: str) -> bool:
    """Return whether an identifier is empty, or says that the person is not known."""
    return person.casefold() in {*MISSING, *DASHES, "none"} or is_no_value_mark(person)


def is_json(path: Path) -> bool:
    return Path(path.name.lower().removesuffix(".gz")).suffix in (".json", ".jsonl", ".ndjson")


def is_plain_text(path: Path) -> bool:
    """Return whether a file is a CSV file or other lines of text, rather than JSON or in a binary format."""
    return path.is_file() and not is_json(path) and not format_of(path)


def _parsed(text: str) -> Any:
    for parse in (json.loads, ast.literal_eval):
        with suppress(ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
            return parse(text)
    return text


def _columns_of(rows: Iterable[Row]) -> list[str]:
    return list(dict.fromkeys(name for row in rows for name in row))
