"""A study's table as a CSV file for task code. A site's real rows and invented rows are written alike."""

import csv
import io
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from murmur.protocol.errors import OperatorError
from murmur.protocol.system.files import whole_file

from .columns import Column
from .study import Study
from .values import Value, convert


def write_clean_table(study: Study, values: Mapping[str, Sequence[Value]], path: Path, *, mode: int = 0o666) -> None:
    """Write a study's columns as UTF-8 CSV, atomically. The format depends on the dictionary alone.

    Columns are sorted by name, because sites can have one dictionary in different orders. People get numbers from 1
    instead of their identifiers. Cells are not escaped for spreadsheets, because that would change them for programs.

    Args:
        study: The dictionary.
        values: The values of each of its columns, in its units and codes, with None where nothing is known.
        path: The file to write or replace.
        mode: Its permissions, minus the umask.
    """
    names = sorted(study.columns)
    columns = [_cells(study, name, values[name]) for name in names]

    with whole_file(path, mode=mode) as file:
        text = io.TextIOWrapper(file, encoding="utf-8", newline="")
        writer = csv.writer(text)
        writer.writerow(names)
        writer.writerows(zip(*columns, strict=True))
        text.detach()  # flushes the text, and leaves the file open for `whole_file`


def person_keys(identifiers: Sequence[Value]) -> list[Value | tuple[int]]:
    """Return a key for each row's person. A row without an identifier is a separate person, known by its position."""
    # A position is wrapped in a tuple, so that it can't equal an identifier.
    return [(row,) if identifier is None else identifier for row, identifier in enumerate(identifiers)]


def number_people(identifiers: Sequence[Value]) -> list[int]:
    """Return the number of each row's person. People are numbered from 0, in the order of their first row."""
    numbers = dict[Value | tuple[int], int]()
    return [numbers.setdefault(key, len(numbers)) for key in person_keys(identifiers)]


def _cells(study: Study, name: str, values: Sequence[Value]) -> list[str]:
    if name == study.person:
        return [str(number + 1) for number in number_people(values)]

    column = study.columns[name]
    labels = _category_labels(name, column)
    return [_cell(column, labels, value) for value in values]


def _cell(column: Column, labels: Mapping[str, str], value: Value) -> str:
    if value is None:
        return ""
    if isinstance(value, str):
        return labels.get(value, value)
    if column.type == "whole":
        return str(int(value))
    return repr(value)


def _category_labels(name: str, column: Column) -> dict[str, str]:
    """Return the label of each category, or none if they can't be read back, as when two categories share one."""
    labels = {code: column.labels.get(code) or code for code in column.categories if code not in column.missing}
    with suppress(OperatorError):
        read_back = convert(name, column, list(labels.values()), rows=range(len(labels)))
        if read_back == list(labels):
            return labels
    return {}
