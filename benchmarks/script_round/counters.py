"""What Linux has counted for the processes of a federation."""

import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from ..federation import cpu_s_of, descendants


@dataclass(frozen=True, kw_only=True, slots=True)
class Counters:
    """One process's totals so far.

    Attributes:
        role: "server" or "worker" at the coordinator; "agent" or "trainer" at a site. Scripts count as trainers.
        written_bytes: What it has written to files.
        peak_bytes: Its largest resident memory since `forget_peaks`, with shared libraries.
    """

    role: str
    cpu_s: float
    written_bytes: int
    peak_bytes: int

    @property
    def is_at_site(self) -> bool:
        return self.role in ("agent", "trainer")


def read_counters(coordinator: int) -> dict[int, Counters]:
    """Return the counters of this process's descendants by their ids, one of which is the coordinator's."""
    roles = dict.fromkeys(descendants(os.getpid()), "agent")
    for pid in [*roles]:
        roles |= dict.fromkeys(descendants(pid), "trainer")
    roles |= dict.fromkeys(descendants(coordinator), "worker")
    roles[coordinator] = "server"

    counters: dict[int, Counters] = {}
    for pid, role in roles.items():
        with suppress(OSError, KeyError):  # it has ended
            io = _numbers_in(f"/proc/{pid}/io")
            counters[pid] = Counters(
                role=role,
                cpu_s=cpu_s_of(pid),
                written_bytes=io["write_bytes"],
                peak_bytes=1024 * _numbers_in(f"/proc/{pid}/status")["VmHWM"],
            )
    return counters


def forget_peaks() -> None:
    for pid in descendants(os.getpid()):
        with suppress(OSError):
            Path(f"/proc/{pid}/clear_refs").write_text("5")


def folder_bytes(folder: Path) -> int:
    """Return the size of a folder's files. One with two names counts once."""
    sizes: dict[int, int] = {}
    for parent, _, names in os.walk(folder):
        for name in names:
            with suppress(OSError):  # it was deleted meanwhile
                status = os.lstat(os.path.join(parent, name))
                sizes[status.st_ino] = status.st_size
    return sum(sizes.values())


def _numbers_in(path: str) -> dict[str, int]:
    rows = (line.replace(":", " ").split() for line in Path(path).read_text().splitlines())
    return {row[0]: int(row[1]) for row in rows if len(row) > 1 and row[1].isdecimal()}
