"""Text files that may be compressed with gzip, such as `labels.csv.gz`."""

import gzip
import zlib
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, cast

from murmur.protocol.errors import OperatorError

_SIGNATURE = b"\x1f\x8b"


def is_compressed(path: Path) -> bool:
    with path.open("rb") as file:
        return file.read(len(_SIGNATURE)) == _SIGNATURE


@contextmanager
def open_unpacked(path: Path) -> Generator[IO[bytes]]:
    """Open a file to read its unpacked bytes. Reading raises OperatorError if a compressed file is damaged."""
    try:
        with gzip.open(path) if is_compressed(path) else path.open("rb") as file:
            yield cast(IO[bytes], file)
    except gzip.BadGzipFile, EOFError, zlib.error:
        raise OperatorError(f"{path.name} is damaged or incomplete: copy it again") from None
