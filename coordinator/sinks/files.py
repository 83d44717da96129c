"""CSV and JSON Lines: complete lines are appended to files, which other programs may rename or delete at any time."""

from __future__ import annotations

import csv
import io
import json
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import datetime
from pathlib import Path

from murmur.protocol.errors import OperatorError
from murmur.protocol.system.files import sync_folder
from murmur.protocol.views import EventView, RunView, VersionView

COLUMNS = ("at", "run", "name", "version", "metric", "value")


def append(path: Path, data: bytes, *, head: bytes = b"") -> None:
    """Append all of the data or none, and return when it is on disk. head: header for an empty file.

    The file is opened by name each time, so that log rotation works.
    """
    created = not path.exists()
    with path.open("ab", buffering=0) as file:
        size = os.fstat(file.fileno()).st_size
        left = memoryview(data if size else head + data)
        try:
            while left:
                left = left[file.write(left) :]
            os.fsync(file.fileno())
        except OSError:
            with suppress(OSError):
                file.truncate(size)
            raise
    if created:
        sync_folder(path.parent)


class _Lines:
    """Lines to be appended by `flush`, except those already in the file."""

    def __init__(self, path: Path, head: str) -> None:
        self._path = path
        self._head = head.encode()
        self._new: dict[bytes, None] = {}
        self._existing, self._repeated = (
            set[int](),
            False,
        )  # hashes of existing lines, needed while events may be repeated
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("a+b") as file:
                file.seek(0)
                whole = 0
                for line in file:
                    if line.endswith(b"\n"):
                        self._existing.add(hash(line))
                        whole += len(line)
                file.truncate(whole)  # a kill may have truncated the last line
        except OSError as error:
            raise OperatorError(f"cannot write {path}: {error.strerror}") from None

    def add(self, line: str) -> None:
        data = f"{line}\n".encode()
        if hash(data) in self._existing:
            self._repeated = True
        else:
            self._new[data] = None

    def flush(self) -> None:
        """Return when the lines are on disk."""
        lines = b"".join(self._new)
        repeated = self._repeated
        self._new, self._repeated = {}, False  # after an error, the events are repeated
        append(self._path, lines, head=self._head)
        if lines and not repeated:
            self._existing.clear()


class _FileSink:
    def __init__(self, path: Path, head: str = "") -> None:
        self._lines = _Lines(path, head)

    def event(self, event: EventView) -> None: ...

    def began(self, run: RunView) -> None: ...

    def measured(self, run: RunView, version: int, at: datetime, values: Mapping[str, float]) -> None: ...

    def ended(self, run: RunView, version: VersionView | None, model: Callable[[Path], None]) -> None: ...

    def flush(self) -> None:
        self._lines.flush()

    def close(self) -> None: ...


class CsvSink(_FileSink):
    """One line per metric value."""

    def __init__(self, path: Path) -> None:
        super().__init__(path, _row(COLUMNS) + "\n")

    def measured(self, run: RunView, version: int, at: datetime, values: Mapping[str, float]) -> None:
        for metric, value in sorted(values.items()):
            self._lines.add(_row((at.isoformat(), run.id, run.name, version, metric, repr(value))))


class JsonlSink(_FileSink):
    """All events, unchanged."""

    def event(self, event: EventView) -> None:
        self._lines.add(json.dumps(event.model_dump(mode="json"), separators=(",", ":")))


def _row(row: tuple[object, ...]) -> str:
    text = io.StringIO()
    csv.writer(text, lineterminator="").writerow(row)
    return text.getvalue()
