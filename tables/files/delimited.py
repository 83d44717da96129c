"""CSV of any dialect: every way in which a text can be read as rows."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice

from ..grid import TOP, Grid, Row, usual_width

SEPARATORS = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "vertical bars", " ": "spaces"}
_SAMPLE = 1 << 20  # characters in which quotes and escapes are looked for
csv.field_size_limit(1 << 30)


@dataclass(frozen=True, slots=True)
class Dialect:
    """How cells are separated, quoted and escaped."""

    separator: str
    quote: str = '"'
    escape: str | None = None

    @property
    def described(self) -> str:
        more = " quoted with '" if self.quote == "'" else ""
        return f"cells separated by {SEPARATORS.get(self.separator, self.separator)}{more}"


def dialects(text: str, separator: str = "") -> list[Dialect]:
    """The dialects that a text may be in, the usual ones first."""
    top = text[:_SAMPLE]
    quotes = ['"', *(["'"] if re.search(r"(^|[,;\t| ])'", top, re.MULTILINE) else [])]
    escapes = ["\\", None] if '\\"' in top else [None]
    separators = [separator] if separator else [s for s in SEPARATORS if s == "," or s in top]
    return [Dialect(s, quote, escape) for s in separators for quote in quotes for escape in escapes]


def top_rows(text: str, dialect: Dialect, most: int = TOP) -> list[Row]:
    """The first rows; fewer if the text can't be read further in this dialect."""
    rows: list[Row] = []
    with suppress(csv.Error):
        rows.extend(islice(_rows(text, dialect), most))
    return rows


def grid(text: str, dialect: Dialect) -> Grid | None:
    """All rows in this dialect; None if a quoted cell never ends."""
    valid = True
    try:
        rows = list(_rows(text, dialect, strict=True))
    except csv.Error as error:
        if "end of data" in str(error):
            return None
        try:
            rows, valid = list(_rows(text, dialect)), False  # text after a closing quote, as in "5" tall"
        except csv.Error:
            return None
    doubt = _swallowed(rows, dialect.separator, valid=valid) if len(rows) < text.count("\n") else ""
    return Grid(rows=rows, described=dialect.described, doubt=doubt, separator=dialect.separator)


def _swallowed(rows: list[Row], separator: str, *, valid: bool) -> str:
    """A cell that contains the rows after it, because its quotation mark was never closed.

    In a valid file, such a cell has exactly the separators of the rows that it spans, and is not prose.
    """
    width = usual_width(rows)
    for number, row in enumerate(rows, 1):
        for cell in row:
            if "\n" not in cell or width <= 2:
                continue
            if valid and len(row) == width:
                swallows = cell.count(separator) == cell.count("\n") * (width - 1) > cell.count(separator + " ")
            else:
                swallows = cell.split("\n")[1].count(separator) >= width - 2
            if swallows:
                return f"row {number} has a cell of {cell.count(chr(10)) + 1} lines: is a quotation mark missing?"
    return ""


def _rows(text: str, dialect: Dialect, *, strict: bool = False) -> Iterator[Row]:
    return reader(io.StringIO(text, newline=""), dialect, strict=strict)


def reader(lines: Iterable[str], dialect: Dialect, *, strict: bool = False) -> Iterator[Row]:
    """The rows of a file that was opened with newline=""."""
    return csv.reader(
        lines,
        delimiter=dialect.separator,
        quotechar=dialect.quote,
        escapechar=dialect.escape,
        skipinitialspace=dialect.separator != "\t",
        strict=strict,
    )


def plain_lines(text: str) -> tuple[str, str]:
    """The text with one kind of line end; and the separator that Excel's first line `sep=;` names, emptied."""
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    if found := re.match(r'"?sep=(.)"?\n', text, re.IGNORECASE):
        return text[found.end() - 1 :], found[1]
    return text, ""
