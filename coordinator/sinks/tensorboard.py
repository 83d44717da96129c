"""Exports to TensorBoard with tensorboardX: a folder per run, the recipe as text, metrics by version."""

from __future__ import annotations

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
    """Writes the records itself: tensorboardX keeps files open, and doesn't say which events a full disk has lost."""

    def __init__(self, folder: Path) -> None:
        try:
            from tensorboardX import record_writer, summary
            from tensorboardX.proto import event_pb2
        except ImportError:
            raise OperatorError("TensorBoard's files need tensorboardX: pip install tensorboardX") from None
        self._folder = folder
        self._summary: Any = summary
        self._checksum: Callable[[bytes], int] = record_writer.masked_crc32c
        self._proto: Any = event_pb2
        self._new: dict[str, list[bytes]] = {}
        now = time.time_ns()  # TensorBoard reads files in the order of their names
        self._name = f"events.out.tfevents.{now // 10**9}.{socket.gethostname()}.{now}"
        self._head = self._record(wall_time=now / 1e9, file_version="brain.Event:2")

    def _write(self, run: str, **values: Any) -> None:
        self._new.setdefault(run, []).append(self._record(**values))

    def _record(self, **values: Any) -> bytes:
        """An event in the TFRecord format: length, checksum, data, checksum."""
        data = self._proto.Event(**values).SerializeToString()
        size = struct.pack("<Q", len(data))
        checksums = (struct.pack("<I", self._checksum(part)) for part in (size, data))
        return size + next(checksums) + data + next(checksums)

    def _add(self, run: str, summary: Any, step: int, at: datetime) -> None:
        self._write(run, summary=summary, step=step, wall_time=at.timestamp())

    def event(self, event: EventView) -> None: ...

    def began(self, run: RunView) -> None:
        # makes TensorBoard ignore data of earlier files
        restart = self._proto.SessionLog(status=self._proto.SessionLog.START)
        self._write(run.id, step=0, session_log=restart)
        recipe = json.dumps(run.recipe.model_dump(mode="json"), indent=2)
        text = "\n".join(f"    {line}" for line in recipe.splitlines())
        self._add(run.id, self._summary.text("recipe", text), 0, run.created_at)

    def measured(self, run: RunView, version: int, at: datetime, values: Mapping[str, float]) -> None:
        for name, value in sorted(values.items()):
            self._add(run.id, self._summary.scalar(name, value), version, at)

    def ended(self, run: RunView, version: VersionView | None, model: Callable[[Path], None]) -> None: ...

    def flush(self) -> None:
        new, self._new = self._new, {}  # after an error, the events are repeated
        for run, records in new.items():
            (self._folder / run).mkdir(parents=True, exist_ok=True)
            append(self._folder / run / self._name, b"".join(records), head=self._head)

    def close(self) -> None: ...
