"""CSV of any dialect: every way in which a text can be read as rows."""

import csv
import io
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import islice, product

from ..grid import TOP, Grid, Row, is_empty, usual_width
from .stray_quotes import JoinedRows, find_joined_rows

SEPARATORS = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "vertical bars", " ": "spaces"}
_SAMPLE_CHARACTERS = 1 << 20  # characters in which quotes and escapes are looked for
_MOST_QUOTED = 0.05  # the share of rows with a cell in quotation marks; with more, a program has quoted them
csv.field_size_limit(1 << 30)


@dataclass(frozen=True, slots=True)
class Dialect:
    """How cells are separated, quoted and escaped."""

    separator: str
    quote: str = '"'
    escape: str | None = None

    @property
    def described(self) -> str:
        """The dialect in words, for a person who checks how a file was read."""
        separator_name = SEPARATORS.get(self.separator, self.separator)
        quoting = " quoted with '" if self.quote == "'" else ""
        return f"cells separated by {separator_name}{quoting}"


def candidate_dialects(text: str, separator: str = "") -> list[Dialect]:
    """Return the dialects that a text may be in, the usual ones first. A given `separator` is the only one tried."""
    sample = text[:_SAMPLE_CHARACTERS]

    quotes = ['"']
    if re.search(r"(^|[,;\t| ])'", sample, re.MULTILINE):  # a cell begins with a single quote
        quotes.append("'")
    separators = [separator] if separator else [mark for mark in SEPARATORS if mark == "," or mark in sample]

    return [_with_escape_if_needed(sample, Dialect(mark, quote)) for mark, quote in product(separators, quotes)]


def top_rows(text: str, dialect: Dialect, max_rows: int = TOP) -> list[Row]:
    """Return the first `max_rows` rows, or fewer if the text can't be read further in this dialect."""
    rows: list[Row] = []
    with suppress(csv.Error):
        rows.extend(islice(_parse_rows(text, dialect), max_rows))
    return rows


def read_grid(text: str, dialect: Dialect) -> Grid | None:
    """Return all rows of a text in this dialect, or None if a quoted cell never ends or the text can't be parsed.

    Text that is not strictly valid CSV is read leniently. If a missing quotation mark seems to have joined several
    rows into one cell, the grid's `doubt` or `notes` say so. The notes also say where backslashes or quotation marks
    of a cell's text were removed.
    """
    is_valid = True
    try:
        rows = list(_parse_rows(text, dialect, strict=True))
    except csv.Error as error:
        if "end of data" in str(error):
            return _unquoted_grid(text, dialect)
        is_valid = False  # there is text after a closing quote, as in "5" tall"
        try:
            rows = list(_parse_rows(text, dialect))
        except csv.Error:
            return None

    has_multiline_cells = len(rows) <= text.removesuffix("\n").count("\n")
    doubt, notes = find_joined_rows(rows, dialect.separator, is_valid=is_valid) if has_multiline_cells else JoinedRows()
    if doubt and not is_valid and (unquoted := _unquoted_grid(text, dialect)):
        return unquoted

    notes = [*notes]
    if dialect.escape:
        notes.append(_escape_note(text, dialect, rows))
    if not is_valid:
        notes += _lost_quote_notes(text, dialect)
    return Grid(rows=rows, described=dialect.described, doubt=doubt, notes=notes, separator=dialect.separator)


def _unquoted_grid(text: str, dialect: Dialect) -> Grid | None:
    """Return the lines as rows if all have the same number of tabs. Many programs write such files without quoting."""
    if dialect != Dialect("\t"):
        return None
    rows = [line.split("\t") for line in text.removesuffix("\n").split("\n")]
    filled_rows = [row for row in rows if not is_empty(row)]
    widths = {len(row) for row in filled_rows}
    quoted_count = sum(any(re.fullmatch(r'".*"', cell) for cell in row) for row in filled_rows)
    if len(widths) != 1 or widths == {1} or quoted_count > _MOST_QUOTED * len(filled_rows):
        return None

    note = "its quotation marks are not in pairs, so each line is a row, and they are part of the text"
    return Grid(rows=rows, described=dialect.described, notes=[note], separator=dialect.separator)


def _parse_rows(text: str, dialect: Dialect, *, strict: bool = False) -> Iterator[Row]:
    return reader(io.StringIO(text, newline=""), dialect, strict=strict)


def reader(lines: Iterable[str], dialect: Dialect, *, strict: bool = False) -> Iterator[Row]:
    """Return an iterator over the rows of a file that was opened with newline=""."""
    if dialect.escape:
        lines = _protect_backslashes(lines, dialect)
    return csv.reader(
        lines,
        delimiter=dialect.separator,
        quotechar=dialect.quote,
        escapechar=dialect.escape,
        skipinitialspace=dialect.separator != "\t",
        strict=strict,
    )


def normalize_lines(text: str) -> tuple[str, str]:
    """Return the text with one kind of line end, and the separator that it declares, or "".

    Excel declares the separator in a first line such as `sep=;`. That line is emptied, so rows keep their numbers.
    """
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    if declaration := re.match(r'"?sep=(.)"?\n', text, re.IGNORECASE):
        return text[declaration.end() - 1 :], declaration[1]
    return text, ""


def _with_escape_if_needed(sample: str, plain: Dialect) -> Dialect:
    """Return the dialect with the backslash as its escape only if fewer rows are malformed then."""
    if "\\" + plain.quote not in sample:
        return plain
    escaped = replace(plain, escape="\\")
    return escaped if _count_malformed_rows(sample, escaped) < _count_malformed_rows(sample, plain) else plain


def _count_malformed_rows(text: str, dialect: Dialect) -> int:
    rows = list(_strict_rows(text, dialect))
    valid_rows = [row for row in rows if row is not None and not is_empty(row)]
    width = usual_width(valid_rows)
    return rows.count(None) + sum(len(row) != width for row in valid_rows)


def _strict_rows(text: str, dialect: Dialect) -> Iterator[Row | None]:
    """Yield each row, or None if it is not valid CSV. Spaces after a closing quotation mark are allowed."""
    padded_end = rf"{dialect.quote} +(?={re.escape(dialect.separator)}|$)"
    rows = _parse_rows(re.sub(padded_end, dialect.quote, text, flags=re.MULTILINE), dialect, strict=True)
    while True:
        try:
            yield next(rows)
        except csv.Error:
            yield None
        except StopIteration:
            return


def _protect_backslashes(lines: Iterable[str], dialect: Dialect) -> Iterator[str]:
    """Double each backslash that escapes no quotation mark, separator or backslash, because `csv` would drop it."""
    escapable = re.escape(dialect.quote + dialect.separator + "\\")
    backslash = re.compile(rf"(\\[{escapable}])|\\")
    return (backslash.sub(lambda match: match[1] or "\\\\", line) for line in lines)


def _escape_note(text: str, dialect: Dialect, rows: list[Row]) -> str:
    removed = text.count("\\") - sum(cell.count("\\") for row in rows for cell in row)
    return (
        f"backslashes that escape a quotation mark, separator or backslash were removed: {removed:,}. "
        "If they belong to the text, save the table as .xlsx"
    )


def _lost_quote_notes(text: str, dialect: Dialect) -> list[str]:
    """Return a note on the first row with a cell such as `"Severe" pain`, which loses its quotation marks."""
    for number, row in enumerate(_strict_rows(text, dialect), 1):
        if row is None:
            problem = f'row {number} has a cell like "a" b, which is read without its quotation marks'
            return [f"{problem}. To keep them, save the table as .xlsx"]
    return []
