"""Exports to TensorBoard with tensorboardX: a folder per run, the recipe as text, metrics by version."""

import json
import socket
import struct
import time
from collections.abc import Callable, Mapping
from datetime import datetime
from pathlib import Path
from typing import Any

from murmur.protocol.errors import OperatorError
from murmur.protocol.views import EventView, RunView, VersionView

from .files import append


class TensorboardSink:
    """A sink that writes TensorBoard's event files.

    It uses tensorboardX only to encode records, because tensorboardX's writer keeps files open, and doesn't say which
    events a full disk has lost.
    """

    def __init__(self, folder: Path) -> None:
        """Choose the name of this process's file in each run's folder. Raises OperatorError without tensorboardX."""
        try:
            from tensorboardX import record_writer, summary
            from tensorboardX.proto import event_pb2
        except ImportError:
            raise OperatorError("TensorBoard's files need tensorboardX: pip install tensorboardX") from None
        self._folder = folder
        self._summary: Any = summary
        self._checksum: Callable[[bytes], int] = record_writer.masked_crc32c
        self._proto: Any = event_pb2
        self._pending: dict[str, list[bytes]] = {}  # records that `flush` will write, by run

        now_ns = time.time_ns()  # TensorBoard reads files in the order of their names
        self._file_name = f"events.out.tfevents.{now_ns // 10**9}.{socket.gethostname()}.{now_ns}"
        self._head = self._encode_event(wall_time=now_ns / 1e9, file_version="brain.Event:2")

    def _add_event(self, run: str, **fields: Any) -> None:
        self._pending.setdefault(run, []).append(self._encode_event(**fields))

    def _encode_event(self, **fields: Any) -> bytes:
        """Return a TensorBoard event in the TFRecord format: length, checksum, data, checksum."""
        data = self._proto.Event(**fields).SerializeToString()
        length = struct.pack("<Q", len(data))
        length_checksum = struct.pack("<I", self._checksum(length))
        data_checksum = struct.pack("<I", self._checksum(data))
        return length + length_checksum + data + data_checksum

    def _add_summary(self, run: str, summary: Any, step: int, at: datetime) -> None:
        self._add_event(run, summary=summary, step=step, wall_time=at.timestamp())

    def event(self, event: EventView) -> None: ...

    def began(self, run: RunView) -> None:
        """Start a new session, which makes TensorBoard ignore the data of earlier files, and log the recipe."""
        restart = self._proto.SessionLog(status=self._proto.SessionLog.START)
        self._add_event(run.id, step=0, session_log=restart)

        recipe = json.dumps(run.recipe.model_dump(mode="json"), indent=2)
        code_block = "\n".join(f"    {line}" for line in recipe.splitlines())  # in Markdown
        self._add_summary(run.id, self._summary.text("recipe", code_block), step=0, at=run.created_at)

    def measured(self, run: RunView, version: int, at: datetime, values: Mapping[str, float]) -> None:
        for name, value in sorted(values.items()):
            self._add_summary(run.id, self._summary.scalar(name, value), version, at)

    def ended(self, run: RunView, version: VersionView | None, model: Callable[[Path], None]) -> None: ...

    def flush(self) -> None:
        pending = self._pending
        self._pending = {}  # reset before writing, because the events are repeated after an error
        for run, records in pending.items():
            run_folder = self._folder / run
            run_folder.mkdir(parents=True, exist_ok=True)
            append(run_folder / self._file_name, b"".join(records), head=self._head)

    def close(self) -> None: ...
