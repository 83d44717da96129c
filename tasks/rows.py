"""The rows of a site's table or JSON file, and the columns that a task uses."""

from __future__ import annotations

import ast
import json
import re
from codecs import BOM_UTF8
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from murmur.protocol.errors import OperatorError
from murmur.tables.files.compressed import open_unpacked
from murmur.tables.grid import Written, find
from murmur.tables.read import Format, column_positions, read_table
from murmur.tables.remedies import SettingNeeded
from murmur.tables.values import DASHES, MISSING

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


def read_rows(path: Path, required: Sequence[str], sheet: str = "", *, has_header: bool = True) -> Rows:
    """Read all rows of a JSON file, a JSON Lines file or a table.

    Args:
        path: The file.
        required: The columns that a table must have, in any spelling. JSON files are not checked for them.
        sheet: The sheet of a workbook, if several have these columns.
        has_header: Whether a row of a table names the columns. Otherwise they are called 1, 2, 3 and so on.

    Raises:
        OperatorError: The file is missing, empty or malformed, or a table lacks a column. The message may quote it.
    """
    if not path.is_file():
        raise OperatorError(f"there is no file {path}")
    if is_json(path):
        rows = _json_rows(path)
        if not rows:
            raise OperatorError(f"{path.name} is empty")
        return Rows(by_number=rows, columns=_columns_of(rows.values()))

    try:
        table = read_table(path, required, Format(sheet=sheet, header=None if has_header else False), whole=True)
    except SettingNeeded as error:
        raise OperatorError(error.without_mapping) from None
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


def _parsed(text: str) -> Any:
    for parse in (json.loads, ast.literal_eval):
        with suppress(ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
            return parse(text)
    return text


def _columns_of(rows: Iterable[Row]) -> list[str]:
    return list(dict.fromkeys(name for row in rows for name in row))


def _json_rows(path: Path) -> dict[int, Row]:
    """Read a file, possibly gzipped, with a JSON object on each line, or all in one value. Rows count from 1."""
    with open_unpacked(path) as file:
        content = file.read()
    if content.removeprefix(BOM_UTF8).lstrip().startswith(b"["):
        try:
            return {number: {**row} for number, row in enumerate(_parse_json(content, path.name), 1)}
        except (ValueError, TypeError) as error:
            raise OperatorError(f"{path.name} is not a JSON list of objects in UTF-8: {error}") from None

    if (wrapped := _rows_in_object(content, path.name)) is not None:
        return dict(enumerate(wrapped, 1))

    rows: dict[int, Row] = {}
    for number, line in enumerate(content.splitlines(), 1):
        if line.strip():
            try:
                rows[number] = {**_parse_json(line, f"line {number} of {path.name}")}
            except (ValueError, TypeError):
                raise OperatorError(f"line {number} of {path.name} is not a JSON object in UTF-8") from None
    return rows


def _rows_in_object(content: bytes, file_name: str) -> list[Row] | None:
    """Return the rows of a file that is one object, as in {"17": ROW, …} or {"data": [ROW, …]}; otherwise None."""
    if Path(file_name.lower().removesuffix(".gz")).suffix != ".json":
        return None
    line_numbers = [number for number, line in enumerate(content.splitlines(), 1) if line.strip()]
    place = f"line {line_numbers[0]} of {file_name}" if len(line_numbers) == 1 else file_name
    try:
        whole = _parse_json(content, place)
    except ValueError as error:
        if re.match(rb"\s*\{\s*\n", content.removeprefix(BOM_UTF8)):  # so it has no object on each line either
            raise OperatorError(f"{file_name} is not JSON in UTF-8: {error}") from None
        return None

    if not isinstance(whole, dict) or not whole:
        return None
    values: list[Any] = [*whole.values()]
    if _are_objects(values):
        return values
    lists = [value for value in values if isinstance(value, list) and _are_objects(value)]
    is_one_conversation = not {"messages", "conversations"}.isdisjoint(whole)
    return lists[0] if len(lists) == 1 and not is_one_conversation else None


def _are_objects(values: list[Any]) -> bool:
    return bool(values) and all(isinstance(value, dict) for value in values)


def _parse_json(content: bytes, place: str) -> Any:
    """Parse JSON. Raises OperatorError if an object has different values for a key, of which one would be lost."""

    def make_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        values = dict[str, Any]()
        for key, value in pairs:
            if key in values and values[key] != value:
                raise OperatorError(f"{place} has the key {key!r} twice in one object: rename or delete one")
            values[key] = value
        return values

    return json.loads(content, object_pairs_hook=make_object)
