"""A coordinator and real agents as processes on loopback.

`python -m benchmarks.federation --dir DIR` runs an agent whose trainer answers at once, with the same change of every
weight. Everything else is real: policy, record, journal, masks and uploads.
"""

import itertools
import math
import os
import signal
import subprocess
import sys
import time
from collections.abc import Generator, Iterable
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from murmur.engine.task.job import Job, Result
from murmur.protocol.tensors import Layout, read_layout, write_chunks

if TYPE_CHECKING:
    from .line import Line
    from .process import Coordinator

CHANGE = 2.0**-10  # of each weight in an update
PATIENCE_S = 1800.0
_PIECE = 1 << 20  # elements


@contextmanager
def federation(
    folder: Path, clients: int, *, task: str = "", mbit_s: float = 0.0, lines: list[Line] | None = None
) -> Generator[Coordinator]:
    """A coordinator whose clients site0, site1, … are online with the task `bench`.

    task: the reference of a real task, which gets the option `site`; by default, the agents do not train.
    mbit_s: the speed of each site's line in both directions; by default, there is no limit.
    lines: gets a line of the first site, which counts its bytes.
    """
    from murmur.clients.settings import SitePolicy, TaskEntry
    from murmur.commands.local.federation import admit

    from .line import Line
    from .process import Coordinator

    agents: list[subprocess.Popen[bytes]] = []
    with Coordinator(folder) as coordinator, coordinator.admin() as admin, ExitStack() as stack:
        stack.callback(end, agents)
        for site in range(clients):
            name = f"site{site}"
            policy = SitePolicy(require_secure=False)
            entry = TaskEntry(reference=task or "benchmarks.federation:NoTraining", options={"site": site})
            admit(admin, folder / name, name=name, tasks={"bench": entry}, policy=policy, processes=1)
            if mbit_s or (lines is not None and site == 0):
                settings = folder / name / "client.toml"
                line = Line(coordinator.port, mbit_s or math.inf)
                if lines is not None:
                    lines.append(line)
                settings.write_text(settings.read_text().replace(f":{coordinator.port}", f":{line.port}"))
            command = [sys.executable, "-m", "murmur.clients.agent.agent" if task else __name__, "--dir", folder / name]
            with (folder / f"{name}.log").open("wb") as log:
                one_thread = os.environ | {"OMP_NUM_THREADS": "1"}
                agents.append(subprocess.Popen(command, stdout=log, stderr=log, env=one_thread))
        yield coordinator


def wait_for_round(coordinator: Coordinator, run: str, n: int) -> None:
    until = time.monotonic() + PATIENCE_S
    while not coordinator.ask_database("SELECT 1 FROM version WHERE run = ? AND n = ?", run, n):
        if time.monotonic() > until or coordinator.ask_database("SELECT state FROM run WHERE id = ?", run) == "failed":
            raise RuntimeError(f"round {n} did not end:\n{coordinator.log()}")
        time.sleep(0.1)


def round_times(coordinator: Coordinator, run: str) -> list[float]:
    """Seconds between the versions of a run, without its first round."""
    at = coordinator.column("SELECT created_at FROM version WHERE run = ? AND n > 0 ORDER BY n", run)
    return [after - before for before, after in itertools.pairwise(at)]


def write_constant(path: Path, layout: Layout, value: float) -> None:
    """A file of float32 tensors with one value everywhere."""
    piece = np.full(min(_PIECE, layout.float_numel), value, "<f4")
    numel = layout.float_numel
    with path.open("wb") as file:
        write_chunks(file, layout, (piece[: numel - first].data for first in range(0, numel, _PIECE)))


def descendants(pid: int) -> list[int]:
    pids: list[int] = []
    with suppress(OSError):  # it may end meanwhile
        for children in Path(f"/proc/{pid}/task").glob("*/children"):
            for child in map(int, children.read_text().split()):
                pids += [child, *descendants(child)]
    return pids


def cpu_s_of(pid: int) -> float:
    """CPU seconds so far of a process and of its ended children. One that has ended counts only in its parent."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return 0.0
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")


def end(processes: Iterable[subprocess.Popen[Any]]) -> None:
    """Kill these processes and their descendants."""
    for process in processes:
        for pid in [process.pid, *descendants(process.pid)] if process.poll() is None else ():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        process.wait()


class NoTraining:
    def __init__(self, *_: object) -> None:
        self.warm = self.close = self.cancel = self.free_memory = self.end_script = lambda: None
        self.waiting_script = None

    def run(self, job: Job, _: object) -> Result:
        if job.kind != "train":
            return Result(update=None, examples=0, steps=0, metrics={}, seconds=0.0)
        write_constant(job.update, read_layout(job.model).update(), CHANGE)
        return Result(update=job.update, examples=64, steps=2, metrics={"train_loss": (1.0, 64.0)}, seconds=0.0)


if __name__ == "__main__":
    from murmur.clients.agent import agent

    agent.Agent._make_trainer = NoTraining  # pyright: ignore[reportPrivateUsage, reportAttributeAccessIssue]
    sys.exit(agent.main())
