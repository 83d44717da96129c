"""Files of SPSS, Stata and SAS, with their labels and missing values."""

from __future__ import annotations

from importlib import import_module
from pathlib import Path
from typing import Any

from murmur.protocol.errors import OperatorError

from ..grid import Grid
from .limits import check_shape
from .workbook import text


def labelled_grids(program: str, reader: str, path: Path, _sheet: str) -> list[Grid]:
    """The file's one table; values that it declares as missing are empty. reader: the function of pyreadstat."""
    try:
        pyreadstat = import_module("pyreadstat")
    except ImportError:
        raise OperatorError(f"reading {program} files needs pyreadstat: pip install pyreadstat") from None
    read = getattr(pyreadstat, reader)
    options = {} if reader == "read_xport" else {"user_missing": True}
    try:
        _, about = read(path, metadataonly=True, output_format="dict")
        check_shape(path.name, about.number_rows or 0, about.number_columns or 0)
        data, about = read(path, output_format="dict", **options)
    except (pyreadstat.ReadstatError, pyreadstat.PyreadstatError, ValueError, OverflowError) as error:
        raise OperatorError(f"{path.name} can't be read as a file of {program}: {error}") from None
    columns = list[list[str]]()
    labels = dict[str, dict[str, str]]()
    notes = list[str]()
    missing = dict[str, list[str]]()
    for name, values in data.items():
        cells = {value: _cell(about, name, value) for value in {*values}}
        columns.append([cells[value] or "" for value in values])
        if declared := sum(cells[value] is None for value in values):
            notes.append(f"{name}: the file declares {declared} values as missing")
        named = about.variable_value_labels.get(name, {})
        labels[name] = {code: str(label) for value, label in named.items() if (code := _cell(about, name, value))}
        ends = [span["lo"] for span in about.missing_ranges.get(name, ()) if span["lo"] == span["hi"]]
        is_text = about.readstat_variable_types.get(name) == "string"
        codes = (value for value in (*ends, *named, *cells) if isinstance(value, str) == is_text)  # not .a to .z
        missing[name] = sorted({text(value) for value in codes if _cell(about, name, value) is None})
    titles = {name: title for name, title in about.column_names_to_labels.items() if title}
    rows = [[*data], *map(list, zip(*columns, strict=True))]
    return [Grid(rows=rows, described=program, header=0, labels=labels, titles=titles, missing=missing, notes=notes)]


def _cell(about: Any, name: str, value: Any) -> str | None:
    """None for a value that the file declares as missing."""
    kind = about.readstat_variable_types.get(name)
    if value is None or value != value:
        return ""
    if isinstance(value, str) and kind != "string":  # .a to .z in a numeric column
        return None
    for span in about.missing_ranges.get(name, ()):
        if isinstance(value, type(span["lo"])) and span["lo"] <= value <= span["hi"]:
            return None
    if kind == "float" and isinstance(value, float):  # four bytes: 99.9, not 99.90000153
        import numpy as np

        value = float(str(np.float32(value)))
    return text(value)
