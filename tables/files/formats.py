"""The formats other than text, recognized by a file's first bytes: a CSV file named .xls is still text."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from murmur.protocol.errors import OperatorError

from ..grid import Grid, Row
from .labelled import labelled_grids
from .parquet import open_parquet, parquet_grids
from .workbook import sheets


@dataclass(frozen=True, slots=True)
class FileFormat:
    """start: pattern of the first bytes. grids: reads a path and, if it is named, one sheet.

    stream: yields the column names and then each row, if the format allows it.
    """

    name: str
    start: bytes
    grids: Callable[[Path, str], list[Grid]]
    stream: Callable[[Path], AbstractContextManager[Iterator[Row]]] | None = None


WORKBOOK = FileFormat("workbook", rb"PK\x03\x04|\xd0\xcf\x11\xe0", sheets)
FORMATS = (
    WORKBOOK,
    FileFormat("Parquet", rb"PAR1", parquet_grids, open_parquet),
    FileFormat("SPSS", rb"\$FL[23]", partial(labelled_grids, "SPSS", "read_sav")),
    FileFormat("Stata", rb"<stata_dta>|[\x68-\x73][\x01\x02]\x01\x00", partial(labelled_grids, "Stata", "read_dta")),
    FileFormat("SAS", rb"\x00{12}\xc2\xea\x81\x60", partial(labelled_grids, "SAS", "read_sas7bdat")),
    FileFormat("SAS transport", rb"HEADER RECORD\*{7}LIB", partial(labelled_grids, "SAS", "read_xport")),
)


def format_of(path: Path) -> FileFormat | None:
    """None for text. Raises OperatorError if the file can't be opened."""
    try:
        with path.open("rb") as file:
            start = file.read(64)
    except OSError as error:
        raise OperatorError(f"cannot read {path}: {error.strerror}") from None
    return next((one for one in FORMATS if re.match(one.start, start)), None)
