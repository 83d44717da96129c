"""The largest files that Murmur reads. Larger ones are refused before they use up time and memory."""

import io
from pathlib import Path

from murmur.protocol.errors import OperatorError

from .compressed import open_unpacked

FILE_BYTES = 1 << 30  # of a table that is read at once, and of an unpacked workbook
DICTIONARY_BYTES = 64 << 20
LINE_BYTES = 8 << 20
COLUMNS = 20_000  # Excel allows 16,384
CELLS = 200_000_000  # of a table that is read at once


def check_bytes(name: str, size: int, limit: int = 0) -> None:
    """Raise OperatorError for a file above the limit, by default that of a table."""
    limit = limit or FILE_BYTES
    if size > limit:
        raise OperatorError(f"{name} has {size >> 20:,} MB, the limit is {limit >> 20:,} MB: export only what you need")


def check_unpacked_bytes(path: Path) -> None:
    """Raise OperatorError if a compressed table is above the limit. Little of it is in memory at a time."""
    with open_unpacked(path) as file:
        file.seek(FILE_BYTES)
        if file.read(1):
            raise OperatorError(f"{path.name} unpacks to over {FILE_BYTES >> 20:,} MB: export only what you need")


def check_shape(name: str, rows: int, columns: int) -> None:
    """Raise OperatorError for too many columns or cells."""
    if columns > COLUMNS:
        raise OperatorError(f"{name} has {columns:,} columns, the limit is {COLUMNS:,}: export only those you need")
    if rows * columns > CELLS:
        raise OperatorError(
            f"{name} spans {rows:,} rows and {columns:,} columns, the limit is {CELLS:,} cells: export fewer"
        )


def check_lines(path: Path) -> None:
    """Raise OperatorError if a text file has a line above the limit. Little of the file is in memory at a time."""
    with open_unpacked(path) as content, io.TextIOWrapper(content, encoding="latin-1", newline="") as file:
        lines = iter(lambda: file.readline(LINE_BYTES), "")
        for number, line in enumerate(lines, 1):
            if len(line) == LINE_BYTES:
                raise OperatorError(
                    f"{path.name}, line {number} exceeds the limit of {LINE_BYTES >> 20} MB: is it a table?"
                )
