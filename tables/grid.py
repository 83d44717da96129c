"""Rows of text before the row with the column names is known."""

from __future__ import annotations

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

    rows: from the file's first, also the empty ones. name: of the sheet. doubt: why the rows can't be right, if they
    can't. separator: of a CSV file. header: the place of the column names, if the format fixes it.
    summaries: the numbers of rows with a formula over the rows above. The other fields are as in `Table`.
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
    """Text without what can't be seen: several spaces as one, none at the ends, full-width forms as usual ones."""
    if text.isascii() and "  " not in text and text.isprintable():
        return text.strip()
    return re.sub(r"[\s\u200b\ufeff]+", " ", unicodedata.normalize("NFKC", text)).strip()


def exact(name: str) -> str:
    """A column name as it is compared: without regard to case, spaces and quotes around it."""
    return clean(name).strip("\"'").strip().casefold()


@lru_cache(maxsize=1 << 16)
def loose(name: str) -> str:
    """The same, and `blood_pressure`, `blood-pressure`, `Blood.pressure` and `Blood pressure` are one name."""
    name = exact(name)
    if "___" in name:  # in REDCap, x___1 and x____1 are the choices 1 and -1
        return name
    return re.sub(r"(?<=\w)[\s_.\-]+(?=\w)", " ", name)


def find(cells: Sequence[str], name: str) -> list[int]:
    """Where a row has this column name: the cells equal to it, else those that are spelled alike."""
    for form in (clean, exact, loose):
        wanted = form(name)
        if places := [i for i, cell in enumerate(cells) if form(cell) == wanted]:
            return places
    return []


def is_empty(row: Sequence[str]) -> bool:
    return not "".join(row).strip()


def header_row(rows: Sequence[Row], names: Sequence[str]) -> int | None:
    """The first of the top rows that has all these names; without names, the first that looks like a header."""
    if not names:
        return _likely_header(rows)
    return next((i for i, row in enumerate(rows[:TOP]) if all(find(row, name) for name in names)), None)


def usual_width(rows: Sequence[Row]) -> int:
    """The number of cells that most rows have; the larger one if two are as frequent."""
    widths = Counter(len(row) for row in rows if not is_empty(row))
    return max(widths, key=lambda width: (widths[width], width), default=0)


def is_number(text: str) -> bool:
    return bool(re.fullmatch(r"[+-]?(\d[\d\s.,'’]*|[.,]\d+)(e[+-]?\d+)?\s*%?", text.strip(), re.IGNORECASE))


def _likely_header(rows: Sequence[Row]) -> int | None:
    width = usual_width(rows)
    for i, row in enumerate(rows[:TOP]):
        named = [cell for cell in row if cell.strip()]
        if len(named) >= max(1, width - 1) and len(row) <= width + 1:
            return None if any(map(is_number, named)) else i
    return None
