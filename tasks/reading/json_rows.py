"""The rows of a JSON file: an object on each line, a list of rows, or an object with rows or with splits of them."""

import json
import re
from codecs import BOM_UTF8
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from murmur.protocol.errors import OperatorError
from murmur.tables.files.compressed import open_unpacked

from .splits import split_in

LAYOUTS = 'write a list of rows, as in [{"text": …, "label": …}, …], or one for each split, as in {"train": […], …}'


class JsonRows(NamedTuple):
    """Each row by its number, from 1, and notes on what was left out."""

    by_number: dict[int, Mapping[str, Any]]
    notes: list[str]


class ListRow(dict[str, Any]):
    """A row that is a list in its file. Its columns are called 1, 2 and so on."""

    def __init__(self, listed: list[Any]) -> None:
        super().__init__((str(position), value) for position, value in enumerate(listed, 1))
        self.listed = listed


def read_json_rows(path: Path) -> JsonRows:
    """Read a file, possibly gzipped. Raises OperatorError if it is malformed or has no rows in a known layout."""
    with open_unpacked(path) as file:
        content = file.read()

    if content.removeprefix(BOM_UTF8).lstrip().startswith(b"["):
        try:
            values = _parse_json(content, path.name)
        except ValueError as error:
            raise OperatorError(f"{path.name} is not a JSON list of objects in UTF-8: {error}") from None
        return _numbered(_as_objects(values, path.name), notes=[])

    if rows := _read_one_object(content, path.name):
        return rows
    return _read_lines(content, path.name)


def check_list_lengths(rows: Mapping[int, Mapping[str, Any]], file_name: str) -> None:
    """Raise OperatorError if rows that are lists differ in length, so that their values may be in the wrong columns."""
    lengths = {number: len(row.listed) for number, row in rows.items() if isinstance(row, ListRow)}
    first_length = next(iter(lengths.values()), 0)
    for number, length in lengths.items():
        if length != first_length:
            raise OperatorError(f"row {number} of {file_name} has {length} values, but the first has {first_length}")


def _read_lines(content: bytes, file_name: str) -> JsonRows:
    rows: dict[int, Mapping[str, Any]] = {}
    for number, line in enumerate(content.splitlines(), 1):
        if line.strip():
            try:
                rows[number] = {**_parse_json(line, f"line {number} of {file_name}")}
            except ValueError, TypeError:
                raise OperatorError(f"line {number} of {file_name} is not a JSON object in UTF-8") from None
    return JsonRows(rows, notes=[])


def _read_one_object(content: bytes, file_name: str) -> JsonRows | None:
    """Return the rows of a file that is one object, or None if it may have a row on each line."""
    if Path(file_name.lower().removesuffix(".gz")).suffix != ".json":
        return None
    line_numbers = [number for number, line in enumerate(content.splitlines(), 1) if line.strip()]
    is_one_line = len(line_numbers) == 1
    place = f"line {line_numbers[0]} of {file_name}" if is_one_line else file_name
    try:
        whole = _parse_json(content, place)
    except ValueError as error:
        if re.match(rb"\s*\{\s*\n", content.removeprefix(BOM_UTF8)):  # so it has no object on each line either
            raise OperatorError(f"{file_name} is not JSON in UTF-8: {error}") from None
        return None

    if isinstance(whole, dict):
        rows = _rows_in_object(whole, file_name)
        if rows or is_one_line:
            return rows
    raise OperatorError(f"{file_name} is valid JSON, but not in a layout that Murmur reads: {LAYOUTS}")


def _rows_in_object(whole: dict[str, Any], file_name: str) -> JsonRows | None:
    """Return the rows of {"17": ROW, …}, {"data": [ROW, …]} or {"train": [ROW, …], "test": [ROW, …]}; else None."""
    if _are_all(dict, [*whole.values()]):
        return _numbered([*whole.values()], notes=[])
    if not {"messages", "conversations"}.isdisjoint(whole):  # it is one conversation
        return None

    keys_of_objects = [key for key, value in whole.items() if _are_all(dict, value)]
    keys_of_rows = [key for key, value in whole.items() if _are_all(dict | list, value)]
    keys_of_splits = [key for key in keys_of_rows if split_in([key])]
    if len(keys_of_splits) > 1:
        return _rows_of_splits(whole, keys_of_splits, file_name)

    candidates = keys_of_objects or keys_of_rows
    if len(candidates) != 1:
        return None
    (used_key,) = candidates
    unused_keys = [key for key in whole if key != used_key and (key in keys_of_rows or split_in([key]))]
    notes = [f"only the key {used_key} is used, not {', '.join(unused_keys)}"] if unused_keys else []
    return _numbered(_as_objects(whole[used_key], file_name), notes)


def _rows_of_splits(whole: dict[str, Any], keys: list[str], file_name: str) -> JsonRows:
    """Return the rows under these keys, with the split that each key names in a column `split`."""
    splits = [split_in([key]) for key in keys for _ in whole[key]]
    rows = _as_objects([row for key in keys for row in whole[key]], file_name)
    for number, (row, split) in enumerate(zip(rows, splits, strict=True), 1):
        if split_in([str(row.get("split", split))]) != split:
            raise OperatorError(f"row {number} of {file_name} is listed under {split}, but has another split")
        row["split"] = split

    unused_keys = [key for key in whole if key not in keys and whole[key] != []]
    notes = [f"these keys are no split with rows, and are not used: {', '.join(unused_keys)}"] if unused_keys else []
    return _numbered(rows, notes)


def _as_objects(rows: list[Any], place: str) -> list[dict[str, Any]]:
    """Return rows that are objects, or lists, as objects. Raises OperatorError for anything else."""
    if not rows or _are_all(dict, rows):
        return rows
    if not _are_all(list, rows):
        raise OperatorError(f"{place} is valid JSON, but its rows are neither all objects nor all lists: {LAYOUTS}")
    return [ListRow(row) for row in rows]


def _numbered(rows: list[dict[str, Any]], notes: list[str]) -> JsonRows:
    return JsonRows(dict(enumerate(rows, 1)), notes)


def _are_all(kind: Any, values: Any) -> bool:
    """Return whether a value is a list of this type, and not empty."""
    return isinstance(values, list) and bool(values) and all(isinstance(value, kind) for value in values)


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
