"""`read_table`: the columns of any common table file, as text.

If the names are known, no options are needed: the right separator, sheet and header row are those that contain all of
the names. Ambiguous files are refused, with the row and what to do about it.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from murmur.protocol.errors import OperatorError

from .files.database import is_database, query_grid
from .files.delimited import Dialect, dialects, grid, plain_lines, top_rows
from .files.formats import WORKBOOK, format_of
from .files.limits import check_bytes, check_lines, check_shape
from .files.text import decode
from .grid import TOP, Grid, Row, exact, find, header_row, is_empty, is_number, usual_width
from .units import stated

_SUMMARY = re.compile(
    r"(grand )?totals?|sum(me)?|mean|average|median|sd|gesamt|mittelwert|moyenne|somme|promedio|totale"
)


@dataclass(frozen=True, kw_only=True, slots=True)
class Table:
    """columns: the text of each cell, by column name. rows: each one's number in the file, as spreadsheets show it.

    header: the row with the column names; there: all names in it.
    described: how the file was read. notes: what the person should know, such as rows that were left out.
    units: those that a row below the names states. separator: of a CSV file.
    By column: labels, the file's own for its codes; titles, its own for the column; doubts, what a person should
    decide; refusals, why it can't be used; picked, the row of each cell if rows were joined; missing, the codes
    that the file declares as missing, whose cells are empty.
    """

    columns: dict[str, list[str]]
    rows: list[int]
    described: str
    header: int | None = None
    there: list[str] = field(default_factory=list[str])
    notes: list[str] = field(default_factory=list[str])
    units: dict[str, str] = field(default_factory=dict[str, str])
    separator: str = ","
    labels: dict[str, dict[str, str]] = field(default_factory=dict[str, dict[str, str]])
    titles: dict[str, str] = field(default_factory=dict[str, str])
    doubts: dict[str, str] = field(default_factory=dict[str, str])
    refusals: dict[str, str] = field(default_factory=dict[str, str])
    picked: dict[str, list[int]] = field(default_factory=dict[str, list[int]])
    missing: dict[str, list[str]] = field(default_factory=dict[str, list[str]])

    def __len__(self) -> int:
        return len(self.rows)


@dataclass(frozen=True, kw_only=True, slots=True)
class Format:
    """What a person says of a file; what is left out is found.

    query: for a database instead of a file. header: whether a row names the columns; without one they are called 1, 2,
    3 …
    """

    sheet: str = ""
    encoding: str = ""
    separator: str = ""
    header: bool | None = None
    query: str = ""


def read_table(source: Path | str, names: Sequence[str] = (), told: Format = Format(), *, whole: bool = False) -> Table:
    """The columns with these names, or all columns if none are given.

    source: path of a file, or URL of a database. whole: the names only locate the table; return all columns.
    Case, spaces and title rows don't matter. Raises OperatorError, which may quote the file: it stays at the site.
    """
    kept = () if whole else names
    if is_database(source):
        return _read(Path("the query's result"), query_grid(str(source), told.query), 0, kept)
    path = Path(source)
    grids, how = _grids(path, names, told)
    if grids and grids[0].header is not None and told.header is not False:
        places(path, grids[0].rows[0], names)
        return _read(path, grids[0], grids[0].header, kept)
    if not grids:
        raise OperatorError(f"{path.name} is empty")
    if told.header is False:
        return _read(path, _most_regular(grids), None, kept)
    found = [(one, at) for one in grids if (at := header_row(one.rows, names)) is not None]
    if how == WORKBOOK.name and not names:  # a sheet of notes is no table
        found = [(one, at) for one, at in found if not all(map(is_empty, one.rows[at + 1 :]))] or found
    if not found and names:
        raise _no_header(path, grids, names)
    if not found:
        if told.header:
            raise OperatorError(f"{path.name}: none of the first {TOP} rows looks like column names")
        return _read(path, _most_regular(grids), None, kept)
    if how == WORKBOOK.name and len(found) > 1:
        which = ", ".join(one.described for one, _ in found)
        raise OperatorError(f"{path.name}: several sheets have these columns: {which}. Choose one with sheet = …")
    one, at = min(found, key=lambda pair: _oddness(*pair, names))
    return _read(path, one, at, kept)


def sheet_names(path: Path) -> list[str]:
    """The sheets of a workbook that look like tables; none for other files."""
    grids = _grids(path, (), Format())[0] if format_of(path) == WORKBOOK else []
    heads = [(one, header_row(one.rows, ())) for one in grids]
    return [one.name for one, at in heads if at is not None and not all(map(is_empty, one.rows[at + 1 :]))]


def _grids(path: Path, names: Sequence[str], told: Format) -> tuple[list[Grid], str]:
    """The ways to read a file that may be right, and what it is."""
    file_format = format_of(path)
    check_bytes(path.name, path.stat().st_size)
    if file_format:
        return [
            one for one in file_format.grids(path, told.sheet) if not all(map(is_empty, one.rows))
        ], file_format.name
    check_lines(path)
    text, encoding = decode(path.read_bytes(), told.encoding)
    if not text.strip():
        raise OperatorError(f"{path.name} is empty")
    text, mark = plain_lines(text)
    tried = dialects(text, told.separator or mark)
    tops = [(dialect, top_rows(text, dialect)) for dialect in tried]
    check_shape(path.name, 0, max((len(row) for d, top in tops if d.separator != " " for row in top[:1]), default=0))
    if names and told.header is not False:
        fitting = [d for d, top in tops if header_row(top, names) is not None]
        if not fitting:
            return [Grid(rows=top, described=d.described) for d, top in tops], encoding
    else:
        fitting = _likely(tops)
    if len(fitting) > 1 and any(d.separator != " " for d in fitting):
        fitting = [d for d in fitting if d.separator != " "]
    found = [one for dialect in fitting if (one := grid(text, dialect))]
    if not found:
        raise OperatorError(f"{path.name}: a quotation mark is not closed")
    return [replace(one, described=f"{encoding}, {one.described}") for one in found], encoding


def _likely(tops: list[tuple[Dialect, list[Row]]]) -> list[Dialect]:
    """If no names are known: the dialects whose rows have the most equal widths, and of these the widest."""

    def score(dialect: Dialect, top: list[Row]) -> tuple[bool, float, int]:
        width = usual_width(top)
        filled = [row for row in top if not is_empty(row)]
        alike = sum(len(row) == width for row in filled) / max(1, len(filled))
        least = 0.9 if dialect.separator == " " else 0.6  # sentences have spaces, too
        return width > 1 and alike > least, round(alike, 1), width

    best = max(score(*one) for one in tops)
    return [dialect for dialect, top in tops if score(dialect, top) == best]


def _most_regular(grids: list[Grid]) -> Grid:
    return min(grids, key=lambda one: _oddness(one, -1, ()))


def _oddness(one: Grid, at: int, names: Sequence[str]) -> tuple[int, int]:
    """How many rows below the header differ from it in width; then how many cells kept their quotation marks."""
    below = one.rows[at + 1 :]
    width = len(one.rows[at]) if at >= 0 else usual_width(below)
    quoted = sum(len(cell) > 1 and cell[0] == cell[-1] and cell[0] in "\"'" for row in below[:TOP] for cell in row)
    return sum(len(row) != width and not is_empty(row) for row in below), quoted


def _no_header(path: Path, grids: list[Grid], names: Sequence[str]) -> OperatorError:
    """Says which name is missing and what the nearest row has."""
    rows = [(sum(bool(find(row, name)) for name in names), len(row), -i, row) for g in grids for i, row in
            enumerate(g.rows[:TOP])]  # fmt: skip
    best = max(rows, default=(0, 0, 0, []))
    if not best[0]:  # none of the names: show what looks like the header
        heads = [g.rows[at] for g in grids if (at := header_row(g.rows, ())) is not None]
        best = (0, 0, 0, max(heads, key=len, default=best[3]))
    absent = [name for name in names if not find(best[3], name)]
    there = ", ".join(cell.strip() for cell in best[3] if cell.strip())
    return OperatorError(f"{path.name} has no column {', '.join(map(repr, absent))}; it has {there[:500] or 'none'}")


def _read(path: Path, one: Grid, at: int | None, names: Sequence[str]) -> Table:
    if one.doubt:
        raise OperatorError(f"{path.name}, {one.doubt}")
    notes = [*one.notes]
    head = one.rows[at] if at is not None else [str(i + 1) for i in range(usual_width(one.rows))]
    while head and not head[-1].strip():
        head = head[:-1]
    check_shape(path.name, len(one.rows), len(head))
    first = 0 if at is None else at + 1
    filled = [(number, row) for number, row in enumerate(one.rows[first:], first + 1) if not is_empty(row)]
    if not filled:
        raise OperatorError(f"{path.name} has column names but no rows below them")
    if above := sum(sum(bool(cell.strip()) for cell in row) > 1 for row in one.rows[: first - 1 if first else 0]):
        notes.append(f"{above} row{'s' if above > 1 else ''} above the column names left out")
    if empty := filled[-1][0] - first - len(filled):
        notes.append(f"{empty} empty row{'s were' if empty > 1 else ' was'} left out")
    filled = _aligned(path, head, filled, notes)
    if one.header is None and (summaries := _summaries(filled, one.summaries)):
        notes += [f"row {number} summarizes the rows above: it was left out" for number, _ in filled[-summaries:]]
        filled = filled[:-summaries]
    if at is not None:
        check_repeated_header(path, head, filled)
    where = places(path, head, names)
    units = dict[str, str]()
    if at is not None and len(filled) > 1 and has_units(filled[0][1], filled[1][1]):
        notes.append(f"row {filled[0][0]} has units instead of values: it was left out")
        units = {name: unit for name, place in where.items() if (unit := stated(filled[0][1][place]))}
        filled = filled[1:]
    return Table(
        columns={name: [row[place] for _, row in filled] for name, place in where.items()},
        rows=[number for number, _ in filled],
        described=one.described,
        header=None if at is None else at + 1,
        there=head,
        notes=notes,
        units=units,
        separator=one.separator,
        labels={name: one.labels[name] for name in where if one.labels.get(name)},
        titles=one.titles,
        missing=one.missing,
    )


def _summaries(rows: list[tuple[int, Row]], formulas: frozenset[int]) -> int:
    """How many of the last rows are totals or means: by a formula, or by such a word below identifiers or numbers."""
    for count, (number, row) in enumerate(reversed(rows[2:][-10:])):
        at = next((at for at, cell in enumerate(row) if cell.strip()), 0)
        if number in formulas:
            continue
        if not _SUMMARY.fullmatch(exact(row[at]).rstrip(":")):
            return count
        above = [cell for _, other in rows[: -count - 1] if (cell := exact(other[at])) and not _SUMMARY.fullmatch(cell)]
        are_ids = len({*above}) == len(above) and all(re.search(r"\d", cell) for cell in above)
        if not are_ids and sum(map(is_number, above)) < 0.9 * len(above):
            return count  # a category such as Total or Average
        if any(exact(other[at]) == exact(row[at]) for _, other in rows[: -count - 1]):
            return count
    return len(rows[2:][-10:])


def has_units(first: Row, second: Row) -> bool:
    """Whether the row below the names has only units and dashes, at least one of them above a number."""
    cells = [(cell.strip(), below) for cell, below in zip(first, second, strict=True) if cell.strip()]
    return all(cell in "-–" or stated(cell) for cell, _ in cells) and any(is_number(below) for _, below in cells)


def places(path: Path, head: Row, names: Sequence[str]) -> dict[str, int]:
    """Where each column is; all of them, those without a name by their number, if no names are given."""
    if not names:
        shown = [cell.strip() or f"column {i + 1}" for i, cell in enumerate(head)]
        counts = Counter(shown)
        return {name if counts[name] == 1 else f"{name} ({i + 1})": i for i, name in enumerate(shown)}
    where: dict[str, int] = {}
    for name in names:
        found = find(head, name)
        if not found:
            raise OperatorError(f"{path.name} has no column {name!r}; it has {', '.join(head)}")
        if len(found) > 1:
            raise OperatorError(f"{path.name} has {len(found)} columns called {name!r}: rename or delete one")
        where[name] = found[0]
    return where


def _aligned(path: Path, head: Row, rows: list[tuple[int, Row]], notes: list[str]) -> list[tuple[int, Row]]:
    """The rows with as many cells as the header. Raises OperatorError for one in which values may have moved."""
    width = len(head)
    if all(len(row) == width for _, row in rows):
        return rows
    if all(len(row) == width + 1 for _, row in rows) and any(row[-1].strip() for _, row in rows):
        notes.append("the first column has no name: it was left out")
        return [(number, row[1:]) for number, row in rows]
    short = [number for number, row in rows if len(row) < width]
    for number, row in rows:
        if not is_empty(row[width:]):
            raise OperatorError(
                f"{path.name}, row {number} has {len(row)} cells, the header {width}: is there a separator or a "
                "decimal comma in a value without quotation marks?"
            )
    if short and len(short) < len(rows) / 2:
        few = len(next(row for _, row in rows if len(row) < width))
        raise OperatorError(f"{path.name}, row {short[0]} has {few} cells, the header {width}: complete or delete it")
    return [(number, (row + [""] * (width - len(row)))[:width]) for number, row in rows]


def check_repeated_header(path: Path, head: Row, rows: list[tuple[int, Row]]) -> None:
    names = ["" if is_number(cell) else exact(cell) for cell in head]
    for number, row in rows:
        if row[0] and exact(row[0]) != names[0] and exact(row[-1]) != names[-1]:
            continue  # most rows, quickly
        same = sum(bool(name) and exact(cell) == name for cell, name in zip(row, names, strict=False))
        if same >= max(2, len(names) / 2):
            raise OperatorError(f"{path.name}, row {number} repeats the column names: keep one table per file")
