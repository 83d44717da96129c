"""What this site's scripts have printed, in a file for each run, and the runs for which an admin asks."""

import logging
import re
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote, unquote

log = logging.getLogger(__name__)

MAX_BYTES = 1_000_000  # of a file, which then loses its middle
GAP = "\n[…]\n"
_COLOUR = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


class ScriptOutputs:
    """The files, which any thread may write.

    Attributes:
        wanted: The runs whose output the coordinator was last waiting for.
    """

    def __init__(self, workdir: Path) -> None:
        self.wanted: Sequence[str] = ()
        self._folder = workdir / "output"
        self._lock = threading.Lock()

    def add(self, run: str, text: str) -> None:
        """Append to a run's file. A full disk loses the text, and not the round."""
        file = self._file_of(run)
        with self._lock, suppress(OSError):
            self._folder.mkdir(mode=0o700, exist_ok=True)
            with file.open("ab") as stream:
                stream.write(text.encode(errors="replace"))
            if file.stat().st_size > MAX_BYTES:
                content = file.read_bytes()
                file.write_bytes(content[: MAX_BYTES // 4] + GAP.encode() + content[-MAX_BYTES // 4 :])

    def text_of(self, run: str) -> str:
        """Return a run's output as a terminal would show it, with only the last state of each progress bar."""
        try:
            text = self._file_of(run).read_bytes().decode(errors="replace")
        except FileNotFoundError:
            return ""
        lines = _COLOUR.sub("", text).split("\n")
        return "\n".join(line.rstrip().rpartition("\r")[2] for line in lines).strip()

    def runs(self) -> set[str]:
        return {unquote(file.stem) for file in self._folder.glob("*.log")}

    def delete(self, run: str) -> None:
        self._file_of(run).unlink(missing_ok=True)

    def note_requests(self, runs: Sequence[str]) -> None:
        for run in {*runs} - {*self.wanted}:
            log.warning(
                "an admin asks for the script's output: read and send it on this site's page", extra={"run": run}
            )
        self.wanted = runs

    def _file_of(self, run: str) -> Path:
        return self._folder / f"{quote(run, safe='')}.log"
