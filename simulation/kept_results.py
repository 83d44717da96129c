"""Keeps the results of a masked job until its sum has succeeded, as agents do. Another sum then needs no training."""

from dataclasses import replace
from pathlib import Path

from murmur.engine.task.job import Result

MAX_KEPT_BYTES = 1 << 30  # of a cohort's updates, on disk or in memory; a larger cohort trains again instead


class KeptResults:
    """The results of all clients of one job, or of none if they are too large.

    Attributes:
        by_client: The results so far, in the cohort's order.
    """

    def __init__(self, folder: Path, total_bytes: int) -> None:
        """Keep update files in `folder`, which the caller deletes. `total_bytes` is the size of all updates."""
        self._folder = folder
        self._has_room = total_bytes <= MAX_KEPT_BYTES
        self.by_client: dict[str, Result] = {}

    def take(self, client: str, result: Result) -> None:
        """Take over a result that has been summed. Its file is moved or deleted, because the backend reuses it."""
        if client in self.by_client:
            return
        if not self._has_room:
            if result.update is not None:
                result.update.unlink()
            return

        if result.update is not None:
            result = replace(result, update=result.update.rename(self._folder / f"{len(self.by_client)}"))
        if result.held_update is not None:
            result = replace(result, held_update={name: values.copy() for name, values in result.held_update.items()})
        self.by_client[client] = result
