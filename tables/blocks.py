"""Large tables in blocks of rows: the same reading as `read_table`, decided by the file's first part.

What the first part cannot tell is refused where it turns up, with its row.
"""

from __future__ import annotations

import csv
import io
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from itertools import chain
from pathlib import Path

from murmur.protocol.errors import OperatorError

from .files.delimited import Dialect, dialects, plain_lines, reader, top_rows
from .files.formats import format_of
from .files.limits import check_lines, check_shape
from .files.text import decode
from .grid import Row, header_row, is_empty
from .read import Format, check_repeated_header, has_units, places, read_table
from .redcap_export import records
from .study import Mapping, Study, select_columns, values
from .units import stated

FIRST = 4 << 20  # bytes that decide; smaller files are read at once
BLOCK = 50_000  # rows


@dataclass(frozen=True, kw_only=True, slots=True)
class RowBlock:
    """rows: all cells as text. numbers: of the rows in the file, as spreadsheets show them."""

    rows: list[Row]
    numbers: list[int]


@dataclass(frozen=True, kw_only=True, slots=True)
class Blocks:
    """header: names of all columns. places: where the wanted ones are. blocks: can be read once.

    units: those that a row below the names states, by place. labels: the file's own for its codes, by place.
    separator: of a CSV file.
    """

    header: Row
    places: dict[str, int]
    blocks: Iterator[RowBlock]
    units: dict[int, str] = field(default_factory=dict[int, str])
    labels: dict[int, dict[str, str]] = field(default_factory=dict[int, dict[str, str]])
    separator: str = ","


@contextmanager
def open_mapped(path: Path, study: Study, mapping: Mapping) -> Generator[Blocks]:
    """A table as a site reads it, with `places` by the study's names. Raises OperatorError.

    A REDCap export is read at once. If its rows are joined, only the record's id and the study's columns remain.
    """
    headers = {name: mapping.name_in_table(name) for name in study.columns}
    names = [*dict.fromkeys(headers.values())]
    if mapping.rows != "joined" and not any(one.pick or one.empty_form for one in mapping.columns.values()):
        with open_blocks(path, names, mapping.format) as blocks:
            yield replace(blocks, places={name: blocks.places[header] for name, header in headers.items()})
        return
    whole = read_table(path, names, mapping.format, whole=True)
    mapping = mapping if records(whole) else mapping.model_copy(update={"rows": "all"})
    table = select_columns(whole, mapping, [*headers])
    keys = [*whole.columns]
    at = places(path, whole.there, names)
    values(table, study, mapping)  # refuses with the row that a value was picked from
    ids = dict(zip(whole.rows, whole.columns[keys[0]], strict=True))
    shown = {name: name if table.picked else keys[at[header]] for name, header in headers.items()}
    columns = {keys[0]: [ids[row] for row in table.rows]} if table.picked else whole.columns
    columns = columns | {shown[name]: cells for name, cells in table.columns.items()}
    block = RowBlock(rows=[*map(list, zip(*columns.values(), strict=True))], numbers=table.rows)
    where = {name: [*columns].index(key) for name, key in shown.items()}
    yield Blocks(header=[*columns], places=where, blocks=iter([block]), separator=whole.separator)


@contextmanager
def open_blocks(path: Path, names: Sequence[str], told: Format) -> Generator[Blocks]:
    """A table with at least these columns. Raises OperatorError as `read_table`, also while blocks are read."""
    file_format = format_of(path)
    if file_format and file_format.stream:
        with file_format.stream(path) as rows:
            head = next(rows)
            blocks = _blocks(path, chain([head], rows), 0, head, named=False)
            yield Blocks(header=head, places=places(path, head, names), blocks=blocks)
        return
    if file_format or path.stat().st_size < FIRST or told.header is False:
        yield _whole(path, names, told)
        return
    check_lines(path)
    with path.open("rb") as file:
        first = file.read(FIRST)
        text, encoding = decode(_whole_lines(first), told.encoding)
        text, mark = plain_lines(text)
        dialect, rows, at = _dialect(path, text, told.separator or mark, names, told)
        head = list(rows[at])
        while head and not head[-1].strip():
            head.pop()
        check_shape(path.name, 0, len(head))
        below = [row for row in rows[at + 1 :] if not is_empty(row)]
        named = bool(below) and all(len(row) == len(head) + 1 and row[-1].strip() for row in below)  # R's row names
        file.seek(0)
        lines = io.TextIOWrapper(file, encoding=encoding, newline="")
        blocks = _blocks(path, reader(lines, dialect), at, head, named=named)
        units = dict(enumerate(map(stated, below[0][named:]))) if len(below) > 1 and has_units(*below[:2]) else {}
        where = places(path, head, names)
        yield Blocks(header=head, places=where, blocks=blocks, units=units, separator=dialect.separator)


def _whole(path: Path, names: Sequence[str], told: Format) -> Blocks:
    """A file that fits into memory, read by `read_table`."""
    table = read_table(path, names, told, whole=True)
    head = [*table.columns]
    rows = [list(row) for row in zip(*table.columns.values(), strict=True)]
    at = places(path, table.there, names)
    units = {head.index(name): unit for name, unit in table.units.items()}
    blocks = iter([RowBlock(rows=rows, numbers=table.rows)])
    labels = {head.index(name): named for name, named in table.labels.items()}
    return Blocks(header=head, places=at, blocks=blocks, units=units, labels=labels, separator=table.separator)


def _whole_lines(data: bytes) -> bytes:
    """Up to the last line break, without half a character; in UTF-16, each has two bytes."""
    end = max(data.rfind(b"\n"), data.rfind(b"\r")) + 1
    return data[: end + end % 2 if b"\0" in data else end]


def _dialect(
    path: Path, text: str, separator: str, names: Sequence[str], told: Format
) -> tuple[Dialect, list[Row], int]:
    found: list[tuple[int, Dialect, list[Row], int]] = []
    for dialect in dialects(text, separator):
        rows = top_rows(text, dialect, 1000)
        if (at := header_row(rows, names)) is not None:
            odd = sum(len(row) != len(rows[at]) and not is_empty(row) for row in rows[at + 1 :])
            found.append((odd, dialect, rows, at))
    if not found:
        read_table(path, names, told)  # says which name is missing
        raise OperatorError(f"{path.name} has no row with these columns: {', '.join(names)}")
    return min(found, key=lambda one: one[0])[1:]


def _blocks(path: Path, rows: Iterator[Row], at: int, head: Row, *, named: bool) -> Iterator[RowBlock]:
    """named: each row begins with a name of its own, which the header lacks."""
    width = len(head)
    block = list[Row]()
    numbers = list[int]()
    first = True
    try:
        for number, row in enumerate(rows, 1):
            if number <= at + 1 or is_empty(row):
                continue
            cells = row[1:] if named else row
            if len(cells) < width or not is_empty(cells[width:]):
                raise OperatorError(f"{path.name}, row {number} has {len(row)} cells, the header {width}: correct it")
            block.append(cells[:width])
            numbers.append(number)
            if first and len(block) == 2:
                first = False
                if has_units(*block):
                    del block[0], numbers[0]
            if len(block) >= BLOCK:
                yield _checked(path, head, block, numbers)
                block, numbers = [], []
    except UnicodeDecodeError as error:
        raise OperatorError(f"{path.name} has bytes that are not {error.encoding}: save it as UTF-8") from None
    except csv.Error as error:
        raise OperatorError(f"{path.name} can't be read: {error}") from None
    if block:
        yield _checked(path, head, block, numbers)


def _checked(path: Path, head: Row, rows: list[Row], numbers: list[int]) -> RowBlock:
    check_repeated_header(path, head, [*zip(numbers, rows, strict=True)])
    return RowBlock(rows=rows, numbers=numbers)
