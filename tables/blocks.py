"""Large tables in blocks of rows: the same reading as `read_table`, decided by the file's first part.

What the first part cannot tell is refused where it turns up, with its row.
"""

import csv
import io
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from itertools import chain
from pathlib import Path

from murmur.protocol.errors import OperatorError

from .files.compressed import is_compressed
from .files.delimited import Dialect, candidate_dialects, normalize_lines, reader, top_rows
from .files.formats import format_of
from .files.limits import check_lines, check_shape
from .files.text import decode
from .grid import Row, find_header_row, is_empty
from .read import Format, check_repeated_header, column_positions, has_units, read_table
from .redcap_export import find_records
from .study import Mapping, Study, select_columns, values
from .units import stated_unit

SAMPLE_BYTES = 4 << 20  # bytes at the start that decide how a file is read; smaller files are read at once
BLOCK_ROWS = 50_000  # rows in a block
_SAMPLE_ROWS = 1000  # rows on which dialects are compared


@dataclass(frozen=True, kw_only=True, slots=True)
class RowBlock:
    """Consecutive rows of a table.

    Attributes:
        rows: All cells of each row, as text.
        row_numbers: Each row's number in the file, as spreadsheets show it.
    """

    rows: list[Row]
    row_numbers: list[int]


@dataclass(frozen=True, kw_only=True, slots=True)
class Blocks:
    """An open table whose rows are read block by block.

    Attributes:
        header: The names of all columns.
        positions: The position of each requested column, by its name.
        blocks: The rows. They can be read once.
        units: By position, the unit that a row below the names states.
        labels: By position, the file's label for each code.
        separator: The separator of a CSV file.
    """

    header: Row
    positions: dict[str, int]
    blocks: Iterator[RowBlock]
    units: dict[int, str] = field(default_factory=dict[int, str])
    labels: dict[int, dict[str, str]] = field(default_factory=dict[int, dict[str, str]])
    separator: str = ","


@contextmanager
def open_mapped(path: Path, study: Study, mapping: Mapping) -> Generator[Blocks]:
    """Open a site's table through its mapping. The result's `positions` has the study's names for the columns.

    A REDCap export whose rows are joined, or that has a rule for empty forms, is read at once.

    Raises:
        OperatorError: The table can't be read or lacks a column, also while blocks are read.
    """
    table_names = {name: mapping.name_in_table(name) for name in study.columns}
    has_redcap_rules = any(source.pick or source.empty_form for source in mapping.columns.values())
    if mapping.rows == "joined" or has_redcap_rules:
        yield _read_redcap_export(path, study, mapping, table_names)
        return

    distinct_names = list(dict.fromkeys(table_names.values()))
    with open_blocks(path, distinct_names, mapping.format) as table:
        positions = {name: table.positions[table_name] for name, table_name in table_names.items()}
        yield replace(table, positions=positions)


@contextmanager
def open_blocks(path: Path, names: Sequence[str], stated_format: Format) -> Generator[Blocks]:
    """Open a table that has at least the columns `names`, to read all of its columns in blocks of rows.

    Parquet files and large text files with a header are streamed. Everything else is read at once, as one block.

    Raises:
        OperatorError: The table can't be read, is ambiguous, or lacks a column, also while blocks are read.
    """
    file_format = format_of(path)
    if file_format and file_format.stream:
        with file_format.stream(path) as rows:
            header = next(rows)
            blocks = _read_blocks(path, chain([header], rows), header_index=0, header=header, has_row_names=False)
            yield Blocks(header=header, positions=column_positions(path, header, names), blocks=blocks)
    elif file_format or is_compressed(path) or path.stat().st_size < SAMPLE_BYTES or stated_format.header is False:
        yield _read_at_once(path, names, stated_format)
    else:
        with _open_large_text(path, names, stated_format) as table:
            yield table


@contextmanager
def _open_large_text(path: Path, names: Sequence[str], stated_format: Format) -> Generator[Blocks]:
    """Open a text file for streaming. Its first `SAMPLE_BYTES` decide the encoding, the dialect and the header."""
    check_lines(path)  # refuses a line that is too long
    with path.open("rb") as file:
        text, encoding = decode(_complete_lines(file.read(SAMPLE_BYTES)), stated_format.encoding)
        text, declared_separator = normalize_lines(text)
        separator = stated_format.separator or declared_separator
        dialect, sample_rows, header_index = _choose_dialect(path, text, separator, names, stated_format)

        header = list(sample_rows[header_index])
        while header and not header[-1].strip():
            header.pop()
        check_shape(path.name, rows=0, columns=len(header))

        # R begins each row with a name, for which the header has no cell.
        body = [row for row in sample_rows[header_index + 1 :] if not is_empty(row)]
        has_row_names = bool(body) and all(len(row) == len(header) + 1 and row[-1].strip() for row in body)

        file.seek(0)
        lines = io.TextIOWrapper(file, encoding=encoding, newline="")
        blocks = _read_blocks(path, reader(lines, dialect), header_index, header, has_row_names=has_row_names)

        units = dict[int, str]()
        if len(body) > 1 and has_units(body[0], body[1]):
            unit_cells = body[0][1:] if has_row_names else body[0]
            units = {position: stated_unit(cell) for position, cell in enumerate(unit_cells)}

        positions = column_positions(path, header, names)
        yield Blocks(header=header, positions=positions, blocks=blocks, units=units, separator=dialect.separator)


def _read_redcap_export(path: Path, study: Study, mapping: Mapping, table_names: dict[str, str]) -> Blocks:
    """Read a table as one block, with the mapping's rules for REDCap's repeated values and empty forms applied.

    If a record's rows are joined, only its id and the study's columns remain, under the study's names. Otherwise all
    columns remain, under the file's names. `table_names` has the table's name for each column of the study.

    Raises OperatorError if the table can't be read, or if a value doesn't fit the study.
    """
    distinct_names = list(dict.fromkeys(table_names.values()))
    whole = read_table(path, distinct_names, mapping.format, whole=True)
    if not find_records(whole):  # there are no events or repeating forms to join
        mapping = mapping.model_copy(update={"rows": "all"})
    selected = select_columns(whole, mapping, list(table_names))
    file_names = list(whole.columns)
    file_positions = column_positions(path, whole.header_names, distinct_names)
    values(selected, study, mapping)  # refuses a wrong value here, where the row that it was picked from is known

    if selected.joined_row_numbers:  # rows were joined
        # A joined record has the number of its first row.
        id_name = file_names[0]
        id_by_row = dict(zip(whole.rows, whole.columns[id_name], strict=True))
        columns = {id_name: [id_by_row[row] for row in selected.rows]}
        output_names = {name: name for name in table_names}
    else:
        columns = whole.columns
        output_names = {name: file_names[file_positions[table_name]] for name, table_name in table_names.items()}
    columns = columns | {output_names[name]: cells for name, cells in selected.columns.items()}

    header = list(columns)
    rows = [list(row) for row in zip(*columns.values(), strict=True)]
    block = RowBlock(rows=rows, row_numbers=selected.rows)
    positions = {name: header.index(output_name) for name, output_name in output_names.items()}
    return Blocks(header=header, positions=positions, blocks=iter([block]), separator=whole.separator)


def _read_at_once(path: Path, names: Sequence[str], stated_format: Format) -> Blocks:
    """Read a file that fits into memory as one block."""
    table = read_table(path, names, stated_format, whole=True)
    header = list(table.columns)
    rows = [list(row) for row in zip(*table.columns.values(), strict=True)]
    return Blocks(
        header=header,
        positions=column_positions(path, table.header_names, names),
        blocks=iter([RowBlock(rows=rows, row_numbers=table.rows)]),
        units={header.index(name): unit for name, unit in table.units.items()},
        labels={header.index(name): labels for name, labels in table.labels.items()},
        separator=table.separator,
    )


def _complete_lines(content: bytes) -> bytes:
    """Return the bytes up to the last line break, without cutting a character in half."""
    end = max(content.rfind(b"\n"), content.rfind(b"\r")) + 1
    if b"\0" in content:  # UTF-16, in which each character has two bytes
        end += end % 2
    return content[:end]


def _choose_dialect(
    path: Path, text: str, separator: str, names: Sequence[str], stated_format: Format
) -> tuple[Dialect, list[Row], int]:
    """Return the best dialect for the start of a file, the first rows in that dialect, and the header's index.

    Of the dialects that find all `names` in a row, the best has the fewest rows of another width than that row.
    Raises OperatorError if none finds them.
    """
    readings: list[tuple[Dialect, list[Row], int]] = []
    ragged_counts: list[int] = []
    for dialect in candidate_dialects(text, separator):
        rows = top_rows(text, dialect, _SAMPLE_ROWS)
        header_index = find_header_row(rows, names)
        if header_index is not None:
            width = len(rows[header_index])
            readings.append((dialect, rows, header_index))
            ragged_counts.append(sum(len(row) != width and not is_empty(row) for row in rows[header_index + 1 :]))

    if not readings:
        read_table(path, names, stated_format)  # raises an error that says which name is missing
        raise OperatorError(f"{path.name} has no row with these columns: {', '.join(names)}")
    return readings[ragged_counts.index(min(ragged_counts))]


def _read_blocks(
    path: Path, rows: Iterator[Row], header_index: int, header: Row, *, has_row_names: bool
) -> Iterator[RowBlock]:
    """Yield the rows below the header in blocks of `BLOCK_ROWS`, without empty rows and without a first row of units.

    Args:
        path: The file, for messages.
        rows: All rows from the file's first.
        header_index: The index of the header among them.
        header: The column names.
        has_row_names: Whether each row begins with a name for which the header has no cell. It is dropped.

    Raises:
        OperatorError: A row can't be read, is shorter than the header, has values beyond it, or repeats it.
    """
    width = len(header)
    block = list[Row]()
    numbers = list[int]()
    checked_for_units = False
    try:
        for number, row in enumerate(rows, 1):
            if number <= header_index + 1 or is_empty(row):
                continue

            cells = row[1:] if has_row_names else row
            if len(cells) < width or not is_empty(cells[width:]):
                raise OperatorError(f"{path.name}, row {number} has {len(row)} cells, the header {width}: correct it")
            block.append(cells[:width])
            numbers.append(number)

            if not checked_for_units and len(block) == 2:  # a row of units is recognized by the numbers below it
                checked_for_units = True
                if has_units(block[0], block[1]):
                    del block[0], numbers[0]

            if len(block) >= BLOCK_ROWS:
                yield _make_block(path, header, block, numbers)
                block = []
                numbers = []
    except UnicodeDecodeError as error:
        raise OperatorError(f"{path.name} has bytes that are not {error.encoding}: save it as UTF-8") from None
    except csv.Error as error:
        raise OperatorError(f"{path.name} can't be read: {error}") from None

    if block:
        yield _make_block(path, header, block, numbers)


def _make_block(path: Path, header: Row, rows: list[Row], numbers: list[int]) -> RowBlock:
    """Return the rows as a block. Raises OperatorError if one repeats the header."""
    check_repeated_header(path, header, list(zip(numbers, rows, strict=True)))
    return RowBlock(rows=rows, row_numbers=numbers)
