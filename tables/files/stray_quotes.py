"""Find rows of a CSV file that a stray quotation mark has joined into one cell.

A later mark, such as one for inches, may close the stray one. The file is then valid CSV, and only the cell's content
shows the mistake.
"""

import re
from functools import cache
from typing import NamedTuple

from ..grid import Row, usual_width

REMEDY = "If the cell is right, save the table as .xlsx"


class JoinedRows(NamedTuple):
    """The first cell that has probably swallowed rows (`doubt`), or else one that may have (`notes`), in words."""

    doubt: str = ""
    notes: tuple[str, ...] = ()


def find_joined_rows(rows: list[Row], separator: str, *, is_valid: bool) -> JoinedRows:
    """Look for cells whose lines look like rows. `is_valid` tells whether the file is strictly valid CSV."""
    width = usual_width(rows)
    if width < 2:  # every line would look like a row
        return JoinedRows()

    @cache
    def patterns_in(column: int) -> set[str]:
        return {_pattern(row[column]) for row in rows if len(row) == width} - {""}

    def resembles_table(lines: list[Row], own_column: int) -> bool:
        cells = [(column, cell) for line in lines for column, cell in enumerate(line) if column != own_column]
        return any(_pattern(cell) in patterns_in(column) for column, cell in cells if cell)

    notes: tuple[str, ...] = ()
    for number, row in enumerate(rows, 1):
        for column, cell in enumerate(row):
            if "\n" not in cell:
                continue
            line_count = cell.count("\n") + 1
            question = f"row {number} has a cell of {line_count} lines: is a quotation mark missing? {REMEDY}"

            if not is_valid or len(row) != width:
                second_line = cell.split("\n")[1]
                if second_line.count(separator) >= max(1, width - 2):
                    return JoinedRows(question)

            lines = _as_rows(cell, column, len(row), separator)
            if any(len(line) != width for line in lines):
                continue

            # In prose, or for one separator, the right number of separators may be chance.
            is_prose = cell.count(separator) <= cell.count(separator + " ")
            if (cell.count(separator) > 1 and not is_prose) or resembles_table(lines, column):
                return JoinedRows(question)
            if not is_prose:
                notes = notes or (question,)
    return JoinedRows(notes=notes)


def _as_rows(cell: str, column: int, row_width: int, separator: str) -> list[Row]:
    """Return the rows that a cell would give without its quotation marks, with empty cells for the rest of its row."""
    text = separator * column + cell + separator * (row_width - column - 1)
    return [line.split(separator) for line in text.split("\n") if line.strip(" ")]


def _pattern(cell: str) -> str:
    """Return a cell with 0 for each digit, so that numbers and identifiers of one kind are equal."""
    return re.sub(r"\d", "0", cell.strip().casefold())
