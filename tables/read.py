"""`read_table`: the columns of any common table file, as text.

If the names are known, no options are needed: the right separator, sheet and header row are those that contain all of
the names. Ambiguous files are refused, with the row and what to do about it.
"""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from pathlib import Path
from statistics import fmean

from murmur.protocol.errors import OperatorError

from .files.compressed import open_unpacked
from .files.database import is_database, query_grid
from .files.delimited import Dialect, candidate_dialects, normalize_lines, read_grid, top_rows
from .files.formats import WORKBOOK, format_of
from .files.limits import check_bytes, check_lines, check_shape, check_unpacked_bytes
from .files.text import decode
from .grid import TOP, Grid, Row, find, find_header_row, fold_name, is_empty, is_number, usual_width
from .units import stated_unit

NumberedRow = tuple[int, Row]  # the row's number in the file, from 1, and its cells

_SUMMARY = re.compile(
    r"(grand )?totals?|sum(me)?|mean|average|median|sd|gesamt|mittelwert|moyenne|somme|promedio|totale"
)
_MIN_SUMMARIZED_ROWS = 10  # with fewer, a row could equal their sums by chance
_MAX_SUMMARY_ROWS = 10  # at the end of a table


@dataclass(frozen=True, kw_only=True, slots=True)
class Table:
    """The columns of a table as text, and what is known about them. All dictionaries are by the column's name.

    Attributes:
        columns: The text of each cell.
        rows: Each row's number in the file, as spreadsheets show it.
        described: How the file was read, in words.
        header: The number of the row with the column names, if there is one.
        header_names: All names in that row, also of columns that were not read.
        notes: What the person should know, such as rows that were left out.
        units: The units that a row below the names states.
        separator: The separator of a CSV file.
        labels: The file's label for each code.
        titles: The file's label for the column.
        doubts: What a person should decide about the column.
        refusals: Why the column can't be used.
        joined_row_numbers: The row number of each cell, if a record's rows were joined.
        missing: The codes that the file declares as missing. Their cells are empty.
    """

    columns: dict[str, list[str]]
    rows: list[int]
    described: str
    header: int | None = None
    header_names: list[str] = field(default_factory=list[str])
    notes: list[str] = field(default_factory=list[str])
    units: dict[str, str] = field(default_factory=dict[str, str])
    separator: str = ","
    labels: dict[str, dict[str, str]] = field(default_factory=dict[str, dict[str, str]])
    titles: dict[str, str] = field(default_factory=dict[str, str])
    doubts: dict[str, str] = field(default_factory=dict[str, str])
    refusals: dict[str, str] = field(default_factory=dict[str, str])
    joined_row_numbers: dict[str, list[int]] = field(default_factory=dict[str, list[int]])
    missing: dict[str, list[str]] = field(default_factory=dict[str, list[str]])

    def __len__(self) -> int:
        return len(self.rows)


@dataclass(frozen=True, kw_only=True, slots=True)
class Format:
    """What a person states about a table's format. Whatever is left out is detected.

    Attributes:
        sheet: The sheet of a workbook.
        encoding: The encoding of a text file.
        separator: The separator of a text file.
        header: Whether a row names the columns. Without one, they are called 1, 2, 3 and so on.
        query: The SQL query, if the table is in a database.
        keep_controls: Leave control characters in the cells of a text file, instead of refusing it.
    """

    sheet: str = ""
    encoding: str = ""
    separator: str = ""
    header: bool | None = None
    query: str = ""
    keep_controls: bool = False


def read_table(source: Path | str, names: Sequence[str] = (), told: Format = Format(), *, whole: bool = False) -> Table:
    """Read the columns of a table as text. Letter case, spaces and title rows don't matter.

    Args:
        source: The path of a file, or the URL of a database.
        names: The columns to read. They also identify the separator, the sheet and the header row. Without names,
            all columns are read.
        told: What a person has stated about the format. The rest is detected.
        whole: Return all columns, and use `names` only to locate the table.

    Raises:
        OperatorError: The table can't be read, is ambiguous, or lacks a column. The message may quote the file, so it
            stays at the site.
    """
    returned_names = () if whole else names
    if is_database(source):
        return _make_table(
            Path("the query's result"), query_grid(str(source), told.query), header_index=0, names=returned_names
        )

    path = Path(source)
    grids, format_name = _candidate_grids(path, names, told)
    if not grids:
        raise OperatorError(f"{path.name} is empty")

    grid, header_index = _choose_grid(path, grids, names, told, is_workbook=format_name == WORKBOOK.name)
    return _make_table(path, grid, header_index, returned_names)


def sheet_names(path: Path) -> list[str]:
    """Return the names of the sheets of a workbook that look like tables. Other files have none."""
    if format_of(path) != WORKBOOK:
        return []
    grids, _ = _candidate_grids(path, (), Format())
    return [grid.name for grid, header_index in _with_headers(grids, ()) if _has_rows_below(grid, header_index)]


def has_units(first: Row, second: Row) -> bool:
    """Return whether the first row below the names has only units and dashes, at least one of them above a number."""
    pairs = [(cell.strip(), below) for cell, below in zip(first, second, strict=True) if cell.strip()]
    only_units = all(cell in "-–" or stated_unit(cell) for cell, _ in pairs)
    return only_units and any(is_number(below) for _, below in pairs)


def column_positions(path: Path, header: Row, names: Sequence[str]) -> dict[str, int]:
    """Return the position of each of these names in the header, or of all columns if there are no names.

    Raises:
        OperatorError: A name is missing, or occurs several times.
    """
    if not names:
        return _all_column_positions(header)

    positions: dict[str, int] = {}
    for name in names:
        matches = find(header, name)
        if not matches:
            raise OperatorError(f"{path.name} has no column {name!r}; it has {', '.join(header)}")
        if len(matches) > 1:
            raise OperatorError(f"{path.name} has {len(matches)} columns called {name!r}: rename or delete one")
        positions[name] = matches[0]
    return positions


def check_repeated_header(path: Path, header: Row, rows: list[NumberedRow]) -> None:
    """Raise OperatorError if a row repeats at least two and at least half of the column names, as in joined files."""
    names = ["" if is_number(cell) else fold_name(cell) for cell in header]
    for number, row in rows:
        if row[0] and fold_name(row[0]) != names[0] and fold_name(row[-1]) != names[-1]:
            continue  # the first and the last cell rule out most rows quickly
        repeated = sum(bool(name) and fold_name(cell) == name for cell, name in zip(row, names, strict=False))
        if repeated >= max(2, len(names) / 2):
            raise OperatorError(f"{path.name}, row {number} repeats the column names: keep one table per file")


def _all_column_positions(header: Row) -> dict[str, int]:
    """Return each column's position by a unique name. Missing and repeated names get the column's number."""
    names = [cell.strip() or f"column {position + 1}" for position, cell in enumerate(header)]
    counts = Counter(names)
    positions = dict[str, int]()
    for position, name in enumerate(names):
        unique_name = name if counts[name] == 1 else f"{name} ({position + 1})"
        positions[unique_name] = position
    return positions


def _candidate_grids(path: Path, names: Sequence[str], stated_format: Format) -> tuple[list[Grid], str]:
    """Return the readings of a file that may be right, and the name of its format, or of its encoding for text.

    A workbook has one reading for each sheet that is not empty, and a text file one for each plausible dialect.
    """
    file_format = format_of(path)
    check_bytes(path.name, path.stat().st_size)
    if file_format:
        grids = file_format.grids(path, stated_format.sheet)
        return [grid for grid in grids if not all(map(is_empty, grid.rows))], file_format.name

    check_unpacked_bytes(path)
    check_lines(path)  # refuses a line that is too long
    with open_unpacked(path) as file:
        text, encoding = decode(file.read(), stated_format.encoding, keep_controls=stated_format.keep_controls)
    if not text.strip():
        raise OperatorError(f"{path.name} is empty")
    text, declared_separator = normalize_lines(text)
    dialects = candidate_dialects(text, stated_format.separator or declared_separator)
    header_names = () if stated_format.header is False else names
    return _text_grids(path, text, encoding, dialects, header_names), encoding


def _text_grids(path: Path, text: str, encoding: str, dialects: list[Dialect], names: Sequence[str]) -> list[Grid]:
    """Read a text in each dialect that finds all `names` in a top row, or without names, in the most regular ones.

    If no dialect finds the names, only the top rows are returned, in every dialect, for the caller's error message.
    Raises OperatorError if there are too many columns, or if a quotation mark is not closed.
    """
    samples = {dialect: top_rows(text, dialect) for dialect in dialects}
    first_row_widths = [len(rows[0]) for dialect, rows in samples.items() if rows and dialect.separator != " "]
    check_shape(path.name, rows=0, columns=max(first_row_widths, default=0))

    if names:
        fitting = [dialect for dialect, rows in samples.items() if find_header_row(rows, names) is not None]
        if not fitting:
            return [Grid(rows=rows, described=dialect.described) for dialect, rows in samples.items()]
    else:
        fitting = _most_regular_dialects(samples)

    # Spaces separate cells only if nothing else does.
    fitting = [dialect for dialect in fitting if dialect.separator != " "] or fitting

    readings = (read_grid(text, dialect) for dialect in fitting)
    grids = [grid for grid in readings if grid]
    if not grids:
        raise OperatorError(f"{path.name}: a quotation mark is not closed")
    return [replace(grid, described=f"{encoding}, {grid.described}") for grid in grids]


def _most_regular_dialects(samples: dict[Dialect, list[Row]]) -> list[Dialect]:
    """Return the dialects whose top rows have the most equal widths, and of these the widest."""

    def score(dialect: Dialect) -> tuple[bool, float, bool, int]:
        width = usual_width(samples[dialect])
        filled_rows = [row for row in samples[dialect] if not is_empty(row)]
        widths = [len(row) for row in filled_rows]
        if widths[:1] == [width - 1] and width > 2:  # R begins each row with a name, for which the header has no cell
            widths[0] = width
        regular_share = widths.count(width) / max(1, len(widths))
        minimum_share = 0.9 if dialect.separator == " " else 0.6  # sentences have spaces, too
        looks_like_table = width > 1 and regular_share > minimum_share
        splits_texts = dialect.separator == " " and _words_have_separators(filled_rows)
        return looks_like_table, round(regular_share, 1), not splits_texts, width

    best_score = max(map(score, samples))
    return [dialect for dialect in samples if score(dialect) == best_score]


def _words_have_separators(rows: list[Row]) -> bool:
    """Return whether most rows, split at their spaces, have a word such as `63,` or `A1;63`. `1,5` is a number."""
    separator = re.compile(r"[;\t|]|(?<!\d),|,(?!\d)")
    count = sum(any(separator.search(cell) for cell in row if " " not in cell) for row in rows)
    return count > len(rows) / 2


def _choose_grid(
    path: Path, grids: list[Grid], names: Sequence[str], stated_format: Format, *, is_workbook: bool
) -> tuple[Grid, int | None]:
    """Choose among the readings of a file, and return the reading with the index of its header row, or None.

    The header must have all `names`. Of several dialects that fit, the one with the most regular rows wins.

    Raises:
        OperatorError: A name is missing, a header was stated but none is found, or several sheets fit.
    """
    if stated_format.header is False:
        return _most_regular_grid(grids), None
    if grids[0].header is not None:  # the format fixes the header, as Parquet does
        column_positions(path, grids[0].rows[0], names)  # refuses missing and repeated names
        return grids[0], grids[0].header

    candidates = _with_headers(grids, names)
    if is_workbook and not names:  # a sheet of notes is no table
        tables = [(grid, header_index) for grid, header_index in candidates if _has_rows_below(grid, header_index)]
        candidates = tables or candidates

    if not candidates:
        if names:
            raise _missing_columns_error(path, grids, names)
        if stated_format.header:
            raise OperatorError(f"{path.name}: none of the first {TOP} rows looks like column names")
        return _most_regular_grid(grids), None
    if is_workbook and len(candidates) > 1:
        sheets = ", ".join(grid.described for grid, _ in candidates)
        raise OperatorError(f"{path.name}: several sheets have these columns: {sheets}. Choose one with sheet = …")
    return min(candidates, key=lambda candidate: _irregularity(*candidate))


def _with_headers(grids: list[Grid], names: Sequence[str]) -> list[tuple[Grid, int]]:
    """Return the grids that have a header with these names, each with the index of that row."""
    candidates = list[tuple[Grid, int]]()
    for grid in grids:
        header_index = find_header_row(grid.rows, names)
        if header_index is not None:
            candidates.append((grid, header_index))
    return candidates


def _has_rows_below(grid: Grid, header_index: int) -> bool:
    return not all(map(is_empty, grid.rows[header_index + 1 :]))


def _most_regular_grid(grids: list[Grid]) -> Grid:
    return min(grids, key=lambda grid: _irregularity(grid, header_index=None))


def _irregularity(grid: Grid, header_index: int | None) -> tuple[int, int]:
    """Return how many rows differ from the header in width, and how many top cells kept their quotation marks.

    Both are signs of a wrong dialect. Without a header, rows are compared with the usual width.
    """
    if header_index is None:
        body = grid.rows
        width = usual_width(body)
    else:
        body = grid.rows[header_index + 1 :]
        width = len(grid.rows[header_index])

    ragged_rows = sum(len(row) != width and not is_empty(row) for row in body)
    quoted_cells = sum(map(_is_quoted, chain.from_iterable(body[:TOP])))
    return ragged_rows, quoted_cells


def _is_quoted(cell: str) -> bool:
    return len(cell) > 1 and cell[0] == cell[-1] and cell[0] in "\"'"


def _missing_columns_error(path: Path, grids: list[Grid], names: Sequence[str]) -> OperatorError:
    """Return an error that lists the missing names, and the cells of the row that is closest to being the header."""
    # The closest row has the most names. In a tie it is the widest, and then the highest.
    ranked_rows = list[tuple[int, int, int, Row]]()
    for grid in grids:
        for index, row in enumerate(grid.rows[:TOP]):
            name_count = sum(bool(find(row, name)) for name in names)
            ranked_rows.append((name_count, len(row), -index, row))
    name_count, _, _, closest_row = max(ranked_rows, default=(0, 0, 0, []))

    if not name_count:  # no row has any of the names: show what looks like the header
        headers = [grid.rows[header_index] for grid, header_index in _with_headers(grids, ())]
        closest_row = max(headers, key=len, default=closest_row)

    absent = ", ".join(repr(name) for name in names if not find(closest_row, name))
    present = ", ".join(cell.strip() for cell in closest_row if cell.strip())
    return OperatorError(f"{path.name} has no column {absent}; it has {present[:500] or 'none'}")


def _make_table(path: Path, grid: Grid, header_index: int | None, names: Sequence[str]) -> Table:
    """Return the columns `names` of a grid as a table, or all columns if there are no names.

    Rows above the header, empty rows, totals and a row of units are left out. The table's notes say so, except for
    titles and trailing empty rows. If `header_index` is None, the columns are called 1, 2, 3 and so on.

    Raises:
        OperatorError: The grid is in doubt, too large or without rows, a row doesn't fit the header, or a name is
            missing or repeated.
    """
    if grid.doubt:
        raise OperatorError(f"{path.name}, {grid.doubt}")
    header = _column_names(grid, header_index)
    check_shape(path.name, len(grid.rows), len(header))

    notes = list(grid.notes)
    rows = _filled_rows(path, grid, header_index, notes)
    header_cell_count = len(header) if header_index is None else len(grid.rows[header_index])
    if header_cell_count > len(header):
        rows = _drop_stray_cells(path, rows, len(header), header_cell_count, notes)
    elif _has_row_names(rows, len(header)):
        notes.append("the first column has no name: it was left out")
        rows = [(number, row[1:]) for number, row in rows]
    rows = _align_rows(path, header, rows, has_header=header_index is not None)

    if grid.header is None:  # formats with a fixed header, such as Parquet, have no totals
        summary_count = _count_summary_rows(rows, grid.summaries)
        if summary_count:
            notes += [f"row {number} summarizes the rows above: it was left out" for number, _ in rows[-summary_count:]]
            rows = rows[:-summary_count]

    if header_index is not None:
        check_repeated_header(path, header, rows)
    positions = column_positions(path, header, names)

    units = dict[str, str]()
    if header_index is not None and len(rows) > 1:
        (first_number, first_row), (_, second_row) = rows[:2]
        if has_units(first_row, second_row):
            notes.append(f"row {first_number} has units instead of values: it was left out")
            for name, position in positions.items():
                if unit := stated_unit(first_row[position]):
                    units[name] = unit
            rows = rows[1:]

    return Table(
        columns={name: [row[position] for _, row in rows] for name, position in positions.items()},
        rows=[number for number, _ in rows],
        described=grid.described,
        header=None if header_index is None else header_index + 1,
        header_names=header,
        notes=notes,
        units=units,
        separator=grid.separator,
        labels={name: grid.labels[name] for name in positions if grid.labels.get(name)},
        titles=grid.titles,
        missing=grid.missing,
    )


def _column_names(grid: Grid, header_index: int | None) -> Row:
    """Return the header without its trailing empty cells, or the columns' numbers if there is no header."""
    if header_index is None:
        return [str(position + 1) for position in range(usual_width(grid.rows))]
    header = grid.rows[header_index]
    while header and not header[-1].strip():
        header = header[:-1]
    return header


def _filled_rows(path: Path, grid: Grid, header_index: int | None, notes: list[str]) -> list[NumberedRow]:
    """Return the rows below the header that are not empty, and add to `notes` how many others were left out.

    Raises OperatorError if there are none.
    """
    start = 0 if header_index is None else header_index + 1
    rows = [(number, row) for number, row in enumerate(grid.rows[start:], start + 1) if not is_empty(row)]
    if not rows:
        raise OperatorError(f"{path.name} has column names but no rows below them")

    # A row with one cell is a title, which needs no note.
    rows_above = sum(_count_filled_cells(row) > 1 for row in grid.rows[: header_index or 0])
    if rows_above:
        notes.append(f"{rows_above} row{'s' if rows_above > 1 else ''} above the column names left out")

    last_number, _ = rows[-1]
    empty_rows = last_number - start - len(rows)
    if empty_rows:
        notes.append(f"{empty_rows} empty row{'s were' if empty_rows > 1 else ' was'} left out")
    return rows


def _count_filled_cells(row: Row) -> int:
    return sum(bool(cell.strip()) for cell in row)


def _has_row_names(rows: list[NumberedRow], width: int) -> bool:
    """Return whether each row begins with a name of its own that the header has no cell for, as R writes it.

    Rows that end with a separator also have one more cell, but it is usually empty.
    """
    if any(len(row) != width + 1 for _, row in rows):
        return False
    are_first_cells_distinct = len({row[0] for _, row in rows}) == len(rows)
    filled_last_cells = sum(bool(row[-1].strip()) for _, row in rows)
    return are_first_cells_distinct and filled_last_cells > len(rows) / 2


def _drop_stray_cells(
    path: Path, rows: list[NumberedRow], width: int, header_cell_count: int, notes: list[str]
) -> list[NumberedRow]:
    """Return the rows without the cells after the last named column, and add the rows that had some to `notes`.

    For one such cell, a spreadsheet adds empty cells to the header and to all other rows. If the rows differ in length
    instead, values may have moved, so they are returned as they are.

    Raises:
        OperatorError: Most rows have such a cell, so a column's name is missing.
    """
    stray_rows = [number for number, row in rows if not is_empty(row[width:])]
    if not stray_rows or any(len(row) != header_cell_count for _, row in rows):
        return rows
    if len(stray_rows) > len(rows) / 2:
        raise OperatorError(f"{path.name} has more columns than its {width} names: name each column, or delete it")

    places = f"row {stray_rows[0]}"
    if len(stray_rows) > 1:
        places += f" and {len(stray_rows) - 1} more"
    notes.append(f"cells after the last named column were left out: {places}")
    return [(number, row[:width]) for number, row in rows]


def _align_rows(path: Path, header: Row, rows: list[NumberedRow], *, has_header: bool = True) -> list[NumberedRow]:
    """Return the rows with exactly as many cells as the header. Empty cells beyond the header are dropped.

    Short rows are padded only if at least half of the rows are short, as when a program omits empty cells at the end.

    Raises:
        OperatorError: A row is too long or too short, so its values may have moved to other columns.
    """
    width = len(header)
    if all(len(row) == width for _, row in rows):
        return rows

    expected = f"the header {width}" if has_header else f"most rows {width}"
    for number, row in rows:
        if not is_empty(row[width:]):
            raise OperatorError(
                f"{path.name}, row {number} has {len(row)} cells, {expected}: is there a separator or a "
                "decimal comma in a value without quotation marks?"
            )

    short_rows = [(number, row) for number, row in rows if len(row) < width]
    if short_rows and len(short_rows) < len(rows) / 2:
        number, row = short_rows[0]
        raise OperatorError(f"{path.name}, row {number} has {len(row)} cells, {expected}: complete or delete it")
    return [(number, row[:width] + [""] * (width - len(row))) for number, row in rows]


def _count_summary_rows(rows: list[NumberedRow], formula_rows: frozenset[int]) -> int:
    """Return how many of the last rows are totals or means. The first two rows never count.

    `formula_rows` has the numbers of the rows with a formula over the rows above.
    """
    candidates = rows[2:][-_MAX_SUMMARY_ROWS:]
    for count, (number, row) in enumerate(reversed(candidates)):
        rows_above = rows[: -count - 1]
        if not (number in formula_rows or _has_summary_label(row, rows_above) or _has_means_or_sums(row, rows_above)):
            return count
    return len(candidates)


def _has_means_or_sums(row: Row, rows_above: list[NumberedRow]) -> bool:
    """Return whether a row has two or more numbers, which are all the means or all the sums of their columns.

    A person could be average in everything. So a mean must also be a fraction in a column of whole numbers.
    """
    are_means = are_sums = True
    has_new_fraction = False
    positions = [position for position, cell in enumerate(row) if is_number(cell)]
    if len(positions) < 2 or len(rows_above) < _MIN_SUMMARIZED_ROWS:
        return False

    for position in positions:
        text = row[position].strip().replace(",", ".")
        try:
            value = float(text)
            above = [float(cell.replace(",", ".")) for _, other in rows_above if is_number(cell := other[position])]
        except ValueError:  # thousands separators or percentages
            return False

        rounding = max(0.5 * 10 ** -len(text.partition(".")[2]), 1e-9 * abs(value))
        are_means &= bool(above) and abs(value - fmean(above)) <= rounding
        are_sums &= bool(above) and abs(value - sum(above)) <= rounding and value > max(above)
        has_new_fraction |= not value.is_integer() and all(number.is_integer() for number in above)
        if not are_means and not are_sums:
            return False
    return are_sums or has_new_fraction


def _has_summary_label(row: Row, rows_above: list[NumberedRow]) -> bool:
    """Return whether a row begins with a word such as Total or Mean, in a column of identifiers or numbers.

    In a column of other text, or if it occurs further up, the word is a category. Distinct names, such as those of
    provinces, count as identifiers if the row leaves a cell empty that all others fill.
    """
    position = next((position for position, cell in enumerate(row) if cell.strip()), 0)
    label = fold_name(row[position])
    if not _SUMMARY.fullmatch(label.rstrip(":")):
        return False

    cells_above = [fold_name(other_row[position]) for _, other_row in rows_above]
    values = [cell for cell in cells_above if cell and not _SUMMARY.fullmatch(cell)]
    has_new_gap = any(not cell and all(other[at] for _, other in rows_above) for at, cell in enumerate(row))
    are_identifiers = len(set(values)) == len(values) and (has_new_gap or all(re.search(r"\d", v) for v in values))
    are_numbers = sum(map(is_number, values)) >= 0.9 * len(values)
    return (are_identifiers or are_numbers) and label not in cells_above
