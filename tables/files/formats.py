"""The formats other than text, recognized by a file's first bytes: a CSV file named .xls is still text."""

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
from .workbook import read_sheets


@dataclass(frozen=True, slots=True)
class FileFormat:
    """A binary format of tables, and how to read it.

    Attributes:
        name: The format's name.
        signature: A regular expression that matches the first bytes of a file.
        grids: Takes a path and the name of a sheet, and reads that sheet, or all sheets if the name is empty.
        stream: Opens a file as an iterator over its rows, the column names first. None if it must be read at once.
    """

    name: str
    signature: bytes
    grids: Callable[[Path, str], list[Grid]]
    stream: Callable[[Path], AbstractContextManager[Iterator[Row]]] | None = None


WORKBOOK = FileFormat("workbook", rb"PK\x03\x04|\xd0\xcf\x11\xe0", read_sheets)
FORMATS = (
    WORKBOOK,
    FileFormat("Parquet", rb"PAR1", parquet_grids, open_parquet),
    FileFormat("SPSS", rb"\$FL[23]", partial(labelled_grids, "SPSS", "read_sav")),
    FileFormat("Stata", rb"<stata_dta>|[\x68-\x73][\x01\x02]\x01\x00", partial(labelled_grids, "Stata", "read_dta")),
    FileFormat("SAS", rb"\x00{12}\xc2\xea\x81\x60", partial(labelled_grids, "SAS", "read_sas7bdat")),
    FileFormat("SAS transport", rb"HEADER RECORD\*{7}LIB", partial(labelled_grids, "SAS", "read_xport")),
)


def format_of(path: Path) -> FileFormat | None:
    """Return a file's format, or None for text. Raises OperatorError if the file can't be opened."""
    try:
        with path.open("rb") as file:
            signature = file.read(64)
    except OSError as error:
        raise OperatorError(f"cannot read {path}: {error.strerror}") from None
    return next((file_format for file_format in FORMATS if re.match(file_format.signature, signature)), None)
