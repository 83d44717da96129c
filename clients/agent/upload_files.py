"""The file of an upload: one that is complete, or one that is computed while it is sent."""

import hashlib
from collections.abc import Generator
from pathlib import Path
from typing import Protocol

from murmur.protocol.errors import WrongOffset
from murmur.protocol.system.files import file_sha256


class UploadFile(Protocol):
    """Bytes that stay the same however often they are read.

    Attributes:
        sha256: Their hash; None until all of them have been computed.
    """

    size: int
    sha256: str | None

    def read(self, offset: int, count: int) -> bytes: ...

    def continue_at(self, offset: int) -> None:
        """Note that the coordinator has the bytes before this one. Raise WrongOffset if the rest can't be read."""

    def close(self) -> None: ...


class CompleteFile:
    def __init__(self, path: Path) -> None:
        self.size = path.stat().st_size
        self.sha256: str | None = file_sha256(path)
        self._file = path.open("rb")

    def read(self, offset: int, count: int) -> bytes:
        self._file.seek(offset)
        return self._file.read(count)

    def continue_at(self, offset: int) -> None:
        pass

    def close(self) -> None:
        self._file.close()


class FlowingFile:
    """A file that is computed as the reader reaches its pieces. Only what may have to be sent again is in memory."""

    def __init__(self, size: int, pieces: Generator[bytes | memoryview]) -> None:
        self.size = size
        self.sha256: str | None = None
        self._pieces = pieces
        self._hasher = hashlib.sha256()
        self._kept: list[tuple[int, memoryview]] = []  # pieces with their offsets
        self._acknowledged_bytes = 0
        self._computed_bytes = 0

    def read(self, offset: int, count: int) -> bytes:
        end = min(offset + count, self.size)
        while self._computed_bytes < end:
            piece = memoryview(next(self._pieces))
            self._hasher.update(piece)
            self._kept.append((self._computed_bytes, piece))
            self._computed_bytes += len(piece)
        if self._computed_bytes == self.size:
            self.sha256 = self._hasher.hexdigest()
        return b"".join(piece[max(0, offset - start) : max(0, end - start)] for start, piece in self._kept)

    def continue_at(self, offset: int) -> None:
        if not self._acknowledged_bytes <= offset <= self._computed_bytes:
            problem = f"the coordinator has {offset} bytes of an upload, not those that were sent"
            raise WrongOffset(problem, offset=offset).without_data()
        self._acknowledged_bytes = offset
        self._kept = [(start, piece) for start, piece in self._kept if start + len(piece) > offset]

    def close(self) -> None:
        self._pieces.close()
