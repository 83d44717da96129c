"""CSV and JSON Lines: complete lines are appended to files, which other programs may rename or delete at any time."""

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
    """Append all of the data or none, and return when it is on disk. An empty file first gets the header `head`.

    The file is opened by name each time, so that log rotation works.
    """
    created = not path.exists()
    with path.open("ab", buffering=0) as file:
        original_size = os.fstat(file.fileno()).st_size
        remaining = memoryview(data if original_size else head + data)
        try:
            while remaining:
                written = file.write(remaining)
                remaining = remaining[written:]
            os.fsync(file.fileno())
        except OSError:
            with suppress(OSError):
                file.truncate(original_size)
            raise

    if created:
        sync_folder(path.parent)


class _Lines:
    """A buffer of lines that `flush` appends to a file.

    After a restart, events may be repeated. So lines that the file had at the start are skipped, until a batch with
    only new lines shows that the repetitions are over.
    """

    def __init__(self, path: Path, head: str) -> None:
        """Create the file or read its lines, and cut off an incomplete last one. Raises OperatorError on failure."""
        self._path = path
        self._head = head.encode()
        self._pending: dict[bytes, None] = {}  # an ordered set
        # Events can be sent again after a restart. Lines that the file already has are then skipped.
        self._existing_hashes = set[int]()
        self._batch_has_repeats = False

        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("a+b") as file:
                file.seek(0)
                complete_bytes = 0
                for line in file:
                    if line.endswith(b"\n"):
                        self._existing_hashes.add(hash(line))
                        complete_bytes += len(line)
                file.truncate(complete_bytes)  # a killed process may have written only part of the last line
        except OSError as error:
            raise OperatorError(f"cannot write {path}: {error.strerror}") from None

    def add(self, line: str) -> None:
        encoded = f"{line}\n".encode()
        if hash(encoded) in self._existing_hashes:
            self._batch_has_repeats = True
        else:
            self._pending[encoded] = None

    def flush(self) -> None:
        """Append the pending lines, and return when they are on disk."""
        lines = b"".join(self._pending)
        had_repeats = self._batch_has_repeats

        # Reset before writing, because the events are repeated after an error.
        self._pending = {}
        self._batch_has_repeats = False
        append(self._path, lines, head=self._head)

        if lines and not had_repeats:
            self._existing_hashes.clear()


class _FileSink:
    """A sink that writes lines to one file. It ignores everything, except what a subclass overrides."""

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
    """A sink that writes one line per metric value."""

    def __init__(self, path: Path) -> None:
        super().__init__(path, _format_csv_row(COLUMNS) + "\n")

    def measured(self, run: RunView, version: int, at: datetime, values: Mapping[str, float]) -> None:
        for metric, value in sorted(values.items()):
            self._lines.add(_format_csv_row((at.isoformat(), run.id, run.name, version, metric, repr(value))))


class JsonlSink(_FileSink):
    """A sink that writes every event unchanged, as a line of JSON."""

    def event(self, event: EventView) -> None:
        self._lines.add(json.dumps(event.model_dump(mode="json"), separators=(",", ":")))


def _format_csv_row(row: tuple[object, ...]) -> str:
    text = io.StringIO()
    csv.writer(text, lineterminator="").writerow(row)
    return text.getvalue()
