"""CSV that spreadsheets open: text stays text, whatever it begins with."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable, Sequence
from typing import Any, TextIO

_FORMULA = re.compile(r"\s*[=+\-@]|[\t\r]")  # what spreadsheets take for the begin of a formula
_NUMBER = re.compile(
    r"[+-]?(\d+[.,]?\d*|[.,]\d+|\d{1,3}([,.'’ \xa0\u202f]\d{3})+([.,]\d*)?)(e[+-]?\d+)? ?%?", re.IGNORECASE
)


def safe(cell: Any) -> str:
    """A cell as text; one that a spreadsheet would compute gets an apostrophe in front. Numbers stay as they are."""
    if cell is None:
        return ""
    if isinstance(cell, float):
        return f"{cell:.15g}"
    text = str(cell)
    return f"'{text}" if _FORMULA.match(text) and not _NUMBER.fullmatch(text) else text


def write_rows(file: TextIO, rows: Iterable[Sequence[Any]], separator: str = ",") -> None:
    """Write rows to an open file."""
    csv.writer(file, delimiter=separator, lineterminator="\n").writerows([safe(cell) for cell in row] for row in rows)
