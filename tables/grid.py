"""Rows of text before the row with the column names is known."""

import re
import unicodedata
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import lru_cache

TOP = 60  # rows that are searched for the column names: titles and notes may be above them

Row = list[str]


class Written(str):
    """A number or date that a program wrote as such, not as text: decimal point, ISO date."""

    __slots__ = ()


@dataclass(frozen=True, kw_only=True, slots=True)
class Grid:
    """One way to read a file, or one sheet of it.

    Attributes:
        rows: All rows from the file's first, including the empty ones.
        described: How the file was read, in words.
        name: The name of the sheet.
        doubt: Why the rows can't be right, or "".
        separator: The separator of a CSV file.
        header: The index of the row with the column names, if the format fixes it.
        summaries: The numbers, from 1, of the rows with a formula over the rows above.
        notes: What the person should know about the reading.
        labels: By column, the file's label for each code.
        titles: By column, the file's label for the column.
        missing: By column, the codes that the file declares as missing. Their cells are empty.
    """

    rows: list[Row]
    described: str
    name: str = ""
    doubt: str = ""
    separator: str = ","
    header: int | None = None
    summaries: frozenset[int] = frozenset()
    notes: list[str] = field(default_factory=list[str])
    labels: dict[str, dict[str, str]] = field(default_factory=dict[str, dict[str, str]])
    titles: dict[str, str] = field(default_factory=dict[str, str])
    missing: dict[str, list[str]] = field(default_factory=dict[str, list[str]])


def clean(text: str) -> str:
    """Return a text without invisible differences: single spaces, none at the ends, and no full-width forms."""
    if text.isascii() and "  " not in text and text.isprintable():
        return text.strip()
    return re.sub(r"[\s\u200b\ufeff]+", " ", unicodedata.normalize("NFKC", text)).strip()


def fold_name(name: str) -> str:
    """Return a name as it is compared: without regard to case, or to spaces and quotes around it."""
    return clean(name).strip("\"'").strip().casefold()


@lru_cache(maxsize=1 << 16)
def loosen_name(name: str) -> str:
    """Return a folded name in which `blood_pressure`, `blood-pressure` and `Blood.pressure` are `blood pressure`."""
    name = fold_name(name)
    if "___" in name:  # in REDCap, x___1 and x____1 are the choices 1 and -1
        return name
    return re.sub(r"(?<=\w)[\s_.\-]+(?=\w)", " ", name)


def find(cells: Sequence[str], name: str) -> list[int]:
    """Return the positions of a column name in a row: of the cells equal to it, or else of those spelled alike."""
    for normalize in (clean, fold_name, loosen_name):
        normalized_name = normalize(name)
        positions = [position for position, cell in enumerate(cells) if normalize(cell) == normalized_name]
        if positions:
            return positions
    return []


def is_empty(row: Sequence[str]) -> bool:
    return not "".join(row).strip()


def find_header_row(rows: Sequence[Row], names: Sequence[str]) -> int | None:
    """Return the index of the first of the top rows that has all these names, or None.

    Without names, return that of the row that looks like a header.
    """
    if not names:
        return _likely_header(rows)
    for index, row in enumerate(rows[:TOP]):
        if all(find(row, name) for name in names):
            return index
    return None


def usual_width(rows: Sequence[Row]) -> int:
    """Return the number of cells that most rows have, the larger one if two are as frequent."""
    width_counts = Counter(len(row) for row in rows if not is_empty(row))
    return max(width_counts, key=lambda width: (width_counts[width], width), default=0)


def is_number(text: str) -> bool:
    """Return whether a text looks like a number or a percentage, with any decimal mark and thousands separator."""
    return bool(re.fullmatch(r"[+-]?(\d[\d\s.,'’]*|[.,]\d+)(e[+-]?\d+)?\s*%?", text.strip(), re.IGNORECASE))


def _likely_header(rows: Sequence[Row]) -> int | None:
    """Return the index of the first row that fills the table's width. If it has a number, there is no header."""
    width = usual_width(rows)
    for index, row in enumerate(rows[:TOP]):
        filled_cells = [cell for cell in row if cell.strip()]
        if len(filled_cells) >= max(1, width - 1) and len(row) <= width + 1:
            return None if any(map(is_number, filled_cells)) else index
    return None
