"""Sheets of Excel and OpenDocument files, each cell as text."""

import struct
import zipfile
import zlib
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any
from xml.parsers.expat import ExpatError

from murmur.protocol.errors import OperatorError

from ..grid import Grid, Row, Written, is_empty
from .binary_marks import Marks, Place
from .sheet_marks import sheet_marks

_DAMAGED_FILE_ERRORS = (OSError, zipfile.BadZipFile, zlib.error, struct.error, ExpatError, LookupError, ValueError)


def read_sheets(path: Path, sheet: str = "") -> list[Grid]:
    """Read all sheets of a workbook as text, or only the one named `sheet`.

    Raises:
        OperatorError: python-calamine is not installed, the sheet does not exist, or the file is protected, damaged
            or too large.
    """
    try:
        from python_calamine import CalamineError, CalamineWorkbook, PasswordError
    except ImportError:
        raise OperatorError(
            "reading Excel and OpenDocument files needs python-calamine: pip install python-calamine, or save the "
            "table as CSV"
        ) from None

    try:
        marks = sheet_marks(path)  # first, because it refuses sheets that calamine would fill the memory with
        with path.open("rb") as file:
            book = CalamineWorkbook.from_filelike(file)  # by its content, whatever the file's name says

        names = book.sheet_names
        if sheet and sheet not in names:
            raise OperatorError(f"{path.name} has no sheet {sheet!r}; it has: {', '.join(names)}")

        chosen_names = [sheet] if sheet else names
        sheets = (book.get_sheet_by_name(name, load_merged_cells=False) for name in chosen_names)  # `marks` has them
        return [_sheet_grid(loaded, marks.get(loaded.name, Marks())) for loaded in sheets]
    except PasswordError:
        raise OperatorError(f"{path.name} is protected by a password: save a copy without one") from None
    except (CalamineError, *_DAMAGED_FILE_ERRORS) as error:
        raise OperatorError(f"{path.name} can't be read as a spreadsheet: {error}") from None


def cell_text(cell: Any) -> str:
    """Return a value of a sheet, a database or a Parquet file as text.

    Numbers and dates are returned as `Written`, a subclass of str that marks their notation as unambiguous.
    """
    match cell:
        case None:
            return ""
        case bool():
            return "TRUE" if cell else "FALSE"
        case float() if cell.is_integer() and abs(cell) < 1e15:
            return Written(int(cell))
        case datetime():
            return Written(cell.isoformat(sep=" ").removesuffix(" 00:00:00"))
        case Decimal() if cell.is_finite():
            return Written(f"{cell.normalize():f}")
        case int() | float() | Decimal() | date() | time() | timedelta():
            return Written(cell)
        case _:
            return str(cell)


def _sheet_grid(sheet: Any, marks: Marks) -> Grid:
    """Return a sheet of calamine as text, completed by the `marks` that calamine doesn't report.

    Percent cells read as they are displayed, errors as their text, and merged ranges are filled with their value.
    Hidden rows are included, with a note.
    """
    values: list[list[Any]] = sheet.to_python(skip_empty_area=False)
    rows: list[Row] = [[cell_text(value) for value in row] for row in values]

    for row, column in marks.percent:
        if _has_cell(rows, row, column) and type(values[row][column]) in (int, float):
            rows[row][column] = Written(f"{values[row][column] * 100:.14g}%")
    for (row, column), error_text in marks.errors.items():
        if _has_cell(rows, row, column) and not rows[row][column]:
            rows[row][column] = error_text

    notes = list[str]()
    filled_ranges = _fill_merged_ranges(rows, marks.merged)
    if filled_ranges:
        notes.append(f"{filled_ranges} merged ranges: each of their cells has the value")

    # For people, rows count from 1.
    hidden_rows = [row + 1 for row in sorted(marks.hidden) if row < len(rows) and not is_empty(rows[row])]
    if hidden_rows:
        notes.append(
            f"{len(hidden_rows)} hidden rows are included, the first is row {hidden_rows[0]}: delete them to leave "
            "them out"
        )
    summaries = frozenset(row + 1 for row in marks.summaries)  # rows with a formula such as a total
    return Grid(rows=rows, described=f"sheet {sheet.name!r}", name=sheet.name, notes=notes, summaries=summaries)


def _fill_merged_ranges(rows: list[Row], ranges: list[tuple[Place, Place]]) -> int:
    """Copy the top left value of each merged range to its other cells, and return how many ranges were filled.

    Text that spans several columns is a title, of the sheet or of those columns, and is not copied.
    """
    filled_ranges = 0
    for (top, left), (bottom, right) in ranges:
        if not _has_cell(rows, top, left) or not rows[top][left]:
            continue
        value = rows[top][left]
        is_title = type(value) is not Written and right > left
        if is_title:
            continue

        for row in rows[top : bottom + 1]:
            row[left : right + 1] = [value] * len(row[left : right + 1])
        filled_ranges += 1
    return filled_ranges


def _has_cell(rows: list[Row], row: int, column: int) -> bool:
    return row < len(rows) and column < len(rows[row])
