"""Stores a comparison's run, and remembers its id, so that an interrupted one continues after its last round."""

from pathlib import Path
from typing import Any

from ..run_store import RunStore
from .points import write_atomically


class TrialStore(RunStore):
    """A store that writes the id of its run to `id_file`, if that is given."""

    def __init__(self, data: Path, id_file: Path | None) -> None:
        super().__init__(data)
        self._id_file = id_file

    def begin(self, start: Path, **description: Any) -> None:
        super().begin(start, **description, in_comparison=self._id_file is not None)
        if self._id_file:
            write_atomically(self._id_file, self.id)

    def interrupted_run(self) -> str:
        """Return the id of the trial's earlier run if that can be continued, and otherwise ""."""
        if not self._id_file or not self._id_file.exists():
            return ""
        earlier_runs = self._store.runs.by_ids([self._id_file.read_text()])
        return next((run.id for run in earlier_runs if not run.over), "")
