"""Sheets of Excel and OpenDocument files, each cell as text."""

from __future__ import annotations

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
from .binary_marks import Marks
from .sheet_marks import sheet_marks

_DAMAGED = (OSError, zipfile.BadZipFile, zlib.error, struct.error, ExpatError, LookupError, ValueError)


def sheets(path: Path, sheet: str = "") -> list[Grid]:
    """The sheets of a file, or the one of this name. Raises OperatorError if it can't be read."""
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
        return [_grid(book.get_sheet_by_name(name), marks.get(name, Marks())) for name in ([sheet] if sheet else names)]
    except PasswordError:
        raise OperatorError(f"{path.name} is protected by a password: save a copy without one") from None
    except (CalamineError, *_DAMAGED) as error:
        raise OperatorError(f"{path.name} can't be read as a spreadsheet: {error}") from None


def text(cell: Any) -> str:
    """A cell's value as text; numbers and dates are `Written`. Also for values of databases and Parquet files."""
    match cell:
        case None:
            return ""
        case bool():
            return "TRUE" if cell else "FALSE"
        case float() if cell.is_integer() and abs(cell) < 1e15:
            return Written(int(cell))
        case datetime():
            shown = cell.isoformat(sep=" ")
            return Written(shown.removesuffix(" 00:00:00"))
        case Decimal() if cell.is_finite():
            return Written(f"{cell.normalize():f}")
        case int() | float() | Decimal() | date() | time() | timedelta():
            return Written(cell)
        case _:
            return str(cell)


def _grid(sheet: Any, marks: Marks) -> Grid:
    cells: list[list[Any]] = sheet.to_python(skip_empty_area=False)
    rows: list[Row] = [[text(cell) for cell in row] for row in cells]
    for at, column in marks.percent:
        if at < len(rows) and column < len(rows[at]) and type(share := cells[at][column]) in (int, float):
            rows[at][column] = Written(f"{share * 100:.14g}%")
    for (at, column), error in marks.errors.items():
        if at < len(rows) and column < len(rows[at]) and not rows[at][column]:
            rows[at][column] = error
    merged = 0
    for (top, left), (bottom, right) in (*(sheet.merged_cell_ranges or ()), *marks.merged):
        if top < len(rows) and left < len(rows[top]) and (value := rows[top][left]):
            is_title = type(value) is not Written and right > left  # of the sheet, or of several columns
            for row in () if is_title else rows[top : bottom + 1]:
                row[left : right + 1] = [value] * len(row[left : right + 1])
            merged += not is_title
    notes = [f"{merged} merged ranges: each of their cells has the value"] if merged else []
    if hidden := [at + 1 for at in sorted(marks.hidden) if at < len(rows) and not is_empty(rows[at])]:
        notes.append(
            f"{len(hidden)} hidden rows are included, the first is row {hidden[0]}: delete them to leave them out"
        )
    summaries = frozenset(at + 1 for at in marks.summaries)
    return Grid(rows=rows, described=f"sheet {sheet.name!r}", name=sheet.name, notes=notes, summaries=summaries)
