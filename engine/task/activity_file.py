"""The file through which the process that inspects a task shows that it makes progress."""

import json
import time
from contextlib import suppress
from pathlib import Path

from .check_result import Activity

WRITE_EVERY_S = 0.2


class ActivityFile:
    """One process writes it, and another one reads it."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / "activity"
        self._written_at = 0.0
        self._last_read = ""

    def write(self, activity: Activity) -> None:
        self._written_at = time.monotonic()
        with suppress(OSError):  # the task reports a full disk itself
            self._path.write_text(json.dumps([self._written_at, *activity]))

    def write_now_and_then(self, activity: Activity) -> None:
        if time.monotonic() >= self._written_at + WRITE_EVERY_S:
            self.write(activity)

    def read_new(self) -> Activity | None:
        """Return what was written since the last call, if anything."""
        try:
            text = self._path.read_text()
            _, *values = json.loads(text)
        except OSError, ValueError:  # it is just being written
            return None

        is_new = text != self._last_read
        self._last_read = text
        return Activity(*values) if is_new else None
