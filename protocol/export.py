"""CSV that spreadsheets open: text stays text, whatever it begins with."""

import csv
import re
from collections.abc import Iterable, Sequence
from typing import Any, TextIO

_FORMULA = re.compile(r"\s*[=+\-@]|[\t\r]")  # what spreadsheets take for the start of a formula
_NUMBER = re.compile(
    r"[+-]?(\d+[.,]?\d*|[.,]\d+|\d{1,3}([,.'’ \xa0\u202f]\d{3})+([.,]\d*)?)(e[+-]?\d+)? ?%?", re.IGNORECASE
)


def escape_cell(cell: Any) -> str:
    """Return a cell as text, with an apostrophe in front if a spreadsheet would compute it. Numbers get none."""
    if cell is None:
        return ""
    if isinstance(cell, float):
        return f"{cell:.15g}"
    text = str(cell)
    looks_like_formula = _FORMULA.match(text) and not _NUMBER.fullmatch(text)
    return f"'{text}" if looks_like_formula else text


def write_rows(file: TextIO, rows: Iterable[Sequence[Any]], separator: str = ",") -> None:
    """Write rows to an open file as CSV, with every cell escaped so that spreadsheets don't compute it."""
    writer = csv.writer(file, delimiter=separator, lineterminator="\n")
    writer.writerows([escape_cell(cell) for cell in row] for row in rows)
