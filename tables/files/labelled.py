"""Files of SPSS, Stata and SAS, with their labels and missing values."""

from collections.abc import Iterable
from datetime import date
from importlib import import_module
from pathlib import Path
from typing import Any

from murmur.protocol.errors import OperatorError

from ..grid import Grid
from .limits import check_shape
from .workbook import cell_text


def labelled_grids(program: str, reader_name: str, path: Path, _sheet: str) -> list[Grid]:
    """Read the one table of an SPSS, Stata or SAS file. Values that the file declares as missing become empty cells.

    Args:
        program: The program's name, for messages.
        reader_name: The function of pyreadstat that reads this format.
        path: The file.
        _sheet: Not used, because these files have no sheets.

    Raises:
        OperatorError: pyreadstat is not installed, or the file is damaged or too large.
    """
    values_by_column, metadata = _read_file(program, reader_name, path)

    columns = list[list[str]]()
    labels = dict[str, dict[str, str]]()
    notes = list[str]()
    missing = dict[str, list[str]]()
    for name, values in values_by_column.items():
        text_by_value = {value: _value_text(metadata, name, value) for value in set(values)}
        columns.append([text_by_value[value] or "" for value in values])

        missing_count = sum(text_by_value[value] is None for value in values)
        if missing_count:
            notes.append(f"{name}: the file declares {missing_count} values as missing")
        labels[name] = _code_labels(metadata, name)
        missing[name] = _missing_codes(metadata, name, text_by_value.keys())

    titles = {name: title for name, title in metadata.column_names_to_labels.items() if title}
    header = list(values_by_column)
    rows = [header, *map(list, zip(*columns, strict=True))]
    return [Grid(rows=rows, described=program, header=0, labels=labels, titles=titles, missing=missing, notes=notes)]


def _read_file(program: str, reader_name: str, path: Path) -> tuple[dict[str, Any], Any]:
    """Return the values of each column and pyreadstat's metadata. The size is checked before values are read."""
    try:
        pyreadstat = import_module("pyreadstat")
    except ImportError:
        raise OperatorError(f"reading {program} files needs pyreadstat: pip install pyreadstat") from None

    read = getattr(pyreadstat, reader_name)
    options: dict[str, Any] = {} if reader_name == "read_xport" else {"user_missing": True}
    try:
        _, metadata = read(path, metadataonly=True, output_format="dict")
        check_shape(path.name, metadata.number_rows or 0, metadata.number_columns or 0)
        if reader_name == "read_dta":
            options |= _stata_date_options(metadata)
        values_by_column, metadata = read(path, output_format="dict", **options)

        # pyreadstat turns a column's numbers into dates, but not the codes of its labels.
        labels = metadata.variable_value_labels
        if date_names := [name for name in labels if any(isinstance(value, date) for value in values_by_column[name])]:
            numbers_by_column, _ = read(path, output_format="dict", disable_datetime_conversion=True, **options)
            for name in date_names:
                date_by_number = dict(zip(numbers_by_column[name], values_by_column[name], strict=True))
                labels[name] = {date_by_number.get(code, code): label for code, label in labels[name].items()}
        return values_by_column, metadata
    except (pyreadstat.ReadstatError, pyreadstat.PyreadstatError, ValueError, OverflowError) as error:
        raise OperatorError(f"{path.name} can't be read as a file of {program}: {error}") from None


def _stata_date_options(metadata: Any) -> dict[str, list[str]]:
    """Return the options with which pyreadstat reads dates in any display format, such as %tdDD/NN/CCYY."""
    formats = {display_format or "" for display_format in metadata.original_variable_types.values()}
    return {
        "extra_date_formats": [text for text in formats if text.startswith(("%td", "%-td", "%d", "%-d"))],
        "extra_datetime_formats": [text for text in formats if text.startswith(("%tc", "%-tc"))],
    }


def _code_labels(metadata: Any, name: str) -> dict[str, str]:
    """Return the file's label for each code of a column, except for codes that it declares as missing."""
    labels = dict[str, str]()
    for value, label in metadata.variable_value_labels.get(name, {}).items():
        if code := _value_text(metadata, name, value):
            labels[code] = str(label)
    return labels


def _missing_codes(metadata: Any, name: str, distinct_values: Iterable[Any]) -> list[str]:
    """Return the codes that the file declares as missing in a column. Of a range, only known values are listed."""
    single_codes = [span["lo"] for span in metadata.missing_ranges.get(name, ()) if span["lo"] == span["hi"]]
    labelled_codes = metadata.variable_value_labels.get(name, {})
    known_values = (*single_codes, *labelled_codes, *distinct_values)

    # This leaves out .a to .z, which are text in a numeric column.
    is_text_column = metadata.readstat_variable_types.get(name) == "string"
    codes = (value for value in known_values if isinstance(value, str) == is_text_column)
    return sorted({cell_text(value) for value in codes if _value_text(metadata, name, value) is None})


def _value_text(metadata: Any, name: str, value: Any) -> str | None:
    """Return a value of the column `name` as text: "" if it is empty, None if the file declares it as missing."""
    column_type = metadata.readstat_variable_types.get(name)
    if value is None or value != value:  # only NaN differs from itself
        return ""

    if isinstance(value, str) and column_type != "string":  # .a to .z in a numeric column
        return None
    for span in metadata.missing_ranges.get(name, ()):
        if isinstance(value, type(span["lo"])) and span["lo"] <= value <= span["hi"]:
            return None

    if column_type == "float" and isinstance(value, float):  # four bytes: 99.9, not 99.90000153
        import numpy as np

        value = float(str(np.float32(value)))
    return cell_text(value)
