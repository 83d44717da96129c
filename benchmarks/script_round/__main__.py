"""How long a script with Adam waits between two masked rounds at three real agents, and what such a round costs.

A pause is the time between two rounds in which no site is within a step, so it includes the test of the new version.
It is compared with that of `prototype.py`. The start lasts from `murmur run start` until the first site's first step.
A site's memory is the sum of the peaks of its agent, trainer and script, so it counts shared libraries three times.
Sizes are multiples of the trained parameters in float32.
"""

import os
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from .. import report
from ..federation import PATIENCE_S, cpu_s_of, descendants, federation
from ..line import Line
from ..process import Coordinator
from ..report import Figure
from .counters import Counters, folder_bytes, forget_peaks, read_counters
from .prototype import prototype_pause_s

SCRIPT = Path(__file__).with_name("train.py")
SITES = 3
CLASSES = 10
WARM_ROUNDS = 3  # later ones have 16 bits, and their versions arrive as changes
TIDY_S = 10.0  # for the agents to learn that the run has finished
ROLES = ("trainer", "agent", "server", "worker")
AIMS = {"pause": 1.5, "start": 2, "disk": 10, "disk_after": 4}  # for the large models


class Case(NamedTuple):
    """A strategy, and the model of `train.py`."""

    strategy: str
    layers: int
    width: int = 1024
    rank: int = 0

    @property
    def trained_parameters(self) -> int:
        of_layer = 2 * self.rank * self.width or self.width * (self.width + 1)
        return self.layers * of_layer + CLASSES * (self.width + 1)


CASES = {
    "fedavg": Case("fedavg", layers=25),
    "auto": Case("auto", layers=25),
    "large": Case("auto", layers=105),
    "tensors": Case("auto", layers=1000, width=64),
    "lora": Case("auto", layers=25, rank=16),
}


@dataclass(frozen=True, kw_only=True, slots=True)
class Alone:
    """The script without a federation."""

    start_s: float
    peak_bytes: int


@dataclass(frozen=True, kw_only=True, slots=True)
class Moment:
    """The totals when a version was stored."""

    counters: dict[int, Counters]
    line_bytes: int


Values = dict[str, tuple[float, str]]  # with their units, by name


def main() -> None:
    parser = report.options("script_round", __doc__, CASES)
    parser.add_argument("--rounds", type=int, default=4, help="steady rounds to measure [%(default)s]")
    options = parser.parse_args()

    figures: list[Figure] = []
    for name in options.only or CASES:
        report.note(name)
        case = CASES[name]._replace(layers=1) if options.quick else CASES[name]
        with tempfile.TemporaryDirectory(dir=options.dir) as folder:
            values = _measure(Path(folder), case, options.rounds)
        aims = AIMS if case.trained_parameters > 25e6 else {}
        for key, (value, unit) in values.items():
            figures.append(Figure(name=f"{name}_{key}", value=value, unit=unit, at_most=aims.get(key)))
    report.print_report(report.document(figures, folder=Path(options.dir), quick=options.quick), options.form)


def _measure(folder: Path, case: Case, rounds: int) -> Values:
    os.environ |= {"OMP_NUM_THREADS": "1", "BENCH_MODEL": f"{case.layers} {case.width} {case.rank}"}
    alone = _run_alone(folder)
    vectors = 2 if case.strategy == "auto" else 1
    prototype_s = prototype_pause_s(vectors * case.trained_parameters, SITES)

    last_round = WARM_ROUNDS + rounds
    os.environ |= {"BENCH_EPOCHS": str(last_round), "BENCH_STEPS": str(folder / "steps")}
    lines: list[Line] = []
    disk_sizes: list[int] = []
    with federation(folder, SITES, task=str(SCRIPT), lines=lines) as coordinator:

        def wait_for(query: str) -> Moment:
            until = time.monotonic() + PATIENCE_S
            line_bytes = 0
            while True:
                bytes_so_far = lines[0].relayed_bytes
                if coordinator.ask_database(query):
                    return Moment(counters=read_counters(coordinator.pid), line_bytes=line_bytes)
                line_bytes = bytes_so_far  # the last count before a version, whose downloads begin at once

                if time.monotonic() > until or coordinator.ask_database("SELECT 1 FROM run WHERE state = 'failed'"):
                    raise RuntimeError(f"the run did not continue:\n{coordinator.log()}")
                disk_sizes.append(folder_bytes(folder / "site0"))
                time.sleep(0.1)

        _wait_until_idle()
        started_at = time.time()
        _start_run(coordinator, case.strategy, last_round)
        before = wait_for(f"SELECT 1 FROM version WHERE n = {WARM_ROUNDS}")
        forget_peaks()
        after = wait_for(f"SELECT 1 FROM version WHERE n = {last_round}")
        wait_for("SELECT 1 FROM run WHERE state = 'finished'")
        time.sleep(TIDY_S)
        disk_sizes.append(folder_bytes(folder / "site0"))
        attempts = coordinator.ask_database("SELECT count(*) FROM attempt WHERE n > 1 AND round > 0")
        first_model_at, *stored_at, _ = coordinator.column("SELECT created_at FROM version ORDER BY n")

    steps = _steps()
    start_s = min(began for began, _ in steps if began > first_model_at) - started_at
    pauses_s = [_pause_s(moment, steps) for moment in stored_at]
    pause_s = statistics.median(pauses_s[WARM_ROUNDS - 1 :])
    model_bytes = 4 * case.trained_parameters
    return {
        "pause": (pause_s / prototype_s, "x the prototype"),
        "pause_s": (pause_s, "s"),
        "prototype_s": (prototype_s, "s"),
        "first_pause_s": (pauses_s[0], "s"),
        "start": (start_s / alone.start_s, "x the script"),
        "start_s": (start_s, "s"),
        **_costs(before, after, rounds, model_bytes, alone),
        "disk": (max(disk_sizes) / model_bytes, "x the model"),
        "disk_after": (disk_sizes[-1] / model_bytes, "x the model"),
        "repeated_rounds": (attempts, ""),
    }


def _run_alone(folder: Path) -> Alone:
    os.environ |= {"BENCH_EPOCHS": "3", "BENCH_STEPS": str(folder / "steps-alone")}
    started_at = time.time()
    script = subprocess.Popen([sys.executable, SCRIPT], cwd=folder)
    _, status, usage = os.wait4(script.pid, 0)
    script.returncode = os.waitstatus_to_exitcode(status)
    if script.returncode:
        raise RuntimeError("the script has failed")
    (first_step_at, _), *_ = _steps()
    return Alone(start_s=first_step_at - started_at, peak_bytes=1024 * usage.ru_maxrss)


def _pause_s(stored_at: float, steps: list[tuple[float, float]]) -> float:
    """Return the time without a step around the moment at which a version was stored."""
    last_end = max(ended for _, ended in steps if ended < stored_at)
    return min(began for began, _ in steps if began > stored_at) - last_end


def _costs(before: Moment, after: Moment, rounds: int, model_bytes: int, alone: Alone) -> Values:
    """Return those of an average round between two moments."""
    pairs = [(before.counters[pid], now) for pid, now in after.counters.items() if pid in before.counters]
    cpu_s = {role: sum(now.cpu_s - then.cpu_s for then, now in pairs if now.role == role) / rounds for role in ROLES}

    # A fork server only waits, and its memory is that of the libraries in its children.
    of_sites = [(then, now) for then, now in pairs if now.is_at_site and now.cpu_s - then.cpu_s > 0.01]
    memory_bytes = sum(now.peak_bytes for _, now in of_sites) / SITES
    written_bytes = sum(now.written_bytes - then.written_bytes for then, now in of_sites) / SITES

    return {
        "bits": (32 * (after.line_bytes - before.line_bytes) / rounds / model_bytes, "bits"),
        "memory": (memory_bytes / alone.peak_bytes, "x the script"),
        "site_memory": (memory_bytes / 1e6, "MB"),
        "written": (written_bytes / rounds / model_bytes, "x the model"),
        **{f"{role}_cpu": (seconds, "s") for role, seconds in cpu_s.items()},
    }


def _wait_until_idle() -> None:
    """Wait until the coordinator and the agents have started, and use less than a fifth of a core."""
    earlier_s = -1.0
    while (cpu_s := sum(map(cpu_s_of, descendants(os.getpid())))) - earlier_s > 0.2:
        earlier_s = cpu_s
        time.sleep(1)


def _start_run(coordinator: Coordinator, strategy: str, rounds: int) -> None:
    """Start a run with one epoch in each round, whose first model comes from the sites."""
    recipe = coordinator.data.with_name("recipe.toml")
    recipe.write_text(f'name = "bench"\ntask = "bench"\n[cohort]\nmin = {SITES}\n')
    command = [sys.executable, "-m", "murmur", "run", "start", recipe, "--data", coordinator.data]
    subprocess.run([*command, "--strategy", strategy, "--rounds", str(rounds)], check=True, stdout=sys.stderr)


def _steps() -> list[tuple[float, float]]:
    """Return the start and the end of each step that the scripts have taken."""
    rows = (line.split() for line in Path(os.environ["BENCH_STEPS"]).read_text().splitlines())
    return [(float(began), float(ended)) for began, ended in rows]


if __name__ == "__main__":
    main()
