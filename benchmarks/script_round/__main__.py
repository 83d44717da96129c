"""What a steady masked round of a script with Adam costs at three real agents, with FedAvg and with `auto`.

Overhead is the CPU time of all processes, minus what the script needs for the same steps when it runs alone. It is
compared with the floor of `floor.py`. A site's memory is the sum of the peaks of its agent, trainer and script, so it
counts shared libraries three times. Sizes are multiples of the model's file.
"""

import math
import os
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from .. import report
from ..federation import PATIENCE_S, federation
from ..line import Line
from ..process import Coordinator
from ..report import Figure
from .counters import Counters, folder_bytes, forget_peaks, read_counters
from .floor import floor_s

SCRIPT = Path(__file__).with_name("train.py")
SITES = 3
LAYER_PARAMETERS = 1024 * 1025
HEAD_PARAMETERS = 10 * 1025
WARM_ROUNDS = 3  # later ones have 16 bits, and their versions arrive as changes
TIDY_S = 10.0  # for the agents to learn that the run has finished
ROLES = ("trainer", "agent", "server", "worker")
AIMS = {  # for 25 million parameters
    "fedavg": {"overhead": 3, "bits": 27, "memory": 1.8, "written": 4},
    "auto": {"overhead": 3, "bits": 62, "memory": 2.5, "written": 7},
}


@dataclass(frozen=True, kw_only=True, slots=True)
class Alone:
    """The script without a federation."""

    parameters: int
    step_s: float
    peak_bytes: int


@dataclass(frozen=True, kw_only=True, slots=True)
class Moment:
    """The totals when a version was stored."""

    counters: dict[int, Counters]
    steps: int
    line_bytes: int


def main() -> None:
    parser = report.options("script_round", __doc__, AIMS)
    parser.add_argument("--millions", type=float, default=25, help="of parameters [%(default)s]")
    parser.add_argument("--rounds", type=int, default=2, help="steady rounds to average [%(default)s]")
    options = parser.parse_args()
    layers = 1 if options.quick else max(1, round(options.millions * 1e6 / LAYER_PARAMETERS))
    os.environ |= {"OMP_NUM_THREADS": "1", "BENCH_LAYERS": str(layers)}

    with tempfile.TemporaryDirectory(dir=options.dir) as folder:
        alone = _run_alone(Path(folder), layers * LAYER_PARAMETERS + HEAD_PARAMETERS)
    figures = [Figure(name="alone_memory", value=alone.peak_bytes / 1e6, unit="MB")]
    for strategy in options.only or AIMS:
        report.note(strategy)
        with tempfile.TemporaryDirectory(dir=options.dir) as folder:
            figures += _measure(Path(folder), strategy, alone, options.rounds)
    report.print_report(report.document(figures, folder=Path(options.dir), quick=options.quick), options.form)


def _run_alone(folder: Path, parameters: int) -> Alone:
    os.environ |= {"BENCH_EPOCHS": "8", "BENCH_STEPS": str(folder / "steps")}
    script = subprocess.Popen([sys.executable, SCRIPT], cwd=folder)
    _, status, usage = os.wait4(script.pid, 0)
    script.returncode = os.waitstatus_to_exitcode(status)
    if script.returncode:
        raise RuntimeError("the script has failed")
    later_steps_s = _steps_s()[2:]  # the first ones allocate Adam's moments
    return Alone(parameters=parameters, step_s=statistics.median(later_steps_s), peak_bytes=1024 * usage.ru_maxrss)


def _measure(folder: Path, strategy: str, alone: Alone, rounds: int) -> list[Figure]:
    last_round = WARM_ROUNDS + rounds
    os.environ |= {"BENCH_EPOCHS": str(last_round), "BENCH_STEPS": str(folder / "steps")}
    measure_floor = partial(floor_s, folder, alone.parameters, sites=SITES, vectors=2 if strategy == "auto" else 1)
    floors_s = [measure_floor()]

    lines: list[Line] = []
    disk_sizes: list[int] = []
    with federation(folder, SITES, task=str(SCRIPT), mbit_s=math.inf, lines=lines) as coordinator:
        _start_run(coordinator, strategy, last_round)

        def wait_for(query: str) -> Moment:
            until = time.monotonic() + PATIENCE_S
            line_bytes = 0
            while True:
                bytes_so_far = sum(line.relayed_bytes for line in lines)
                if coordinator.ask_database(query):
                    return Moment(counters=read_counters(coordinator.pid), steps=len(_steps_s()), line_bytes=line_bytes)
                line_bytes = bytes_so_far  # the last count before a version, whose downloads begin at once

                if time.monotonic() > until or coordinator.ask_database("SELECT 1 FROM run WHERE state = 'failed'"):
                    raise RuntimeError(f"the run did not continue:\n{coordinator.log()}")
                disk_sizes.append(folder_bytes(folder / "site0"))
                time.sleep(0.1)

        before = wait_for(f"SELECT 1 FROM version WHERE n = {WARM_ROUNDS}")
        forget_peaks()
        after = wait_for(f"SELECT 1 FROM version WHERE n = {last_round}")
        wait_for("SELECT 1 FROM run WHERE state = 'finished'")
        time.sleep(TIDY_S)
        disk_sizes.append(folder_bytes(folder / "site0"))
        attempts = coordinator.ask_database("SELECT count(*) FROM attempt WHERE n > 1 AND round > 0")

    floors_s.append(measure_floor())
    values = _figures(before, after, rounds, alone, statistics.mean(floors_s))
    values["disk"] = (max(disk_sizes) / (4 * alone.parameters), "x the model")
    values["disk_after"] = (disk_sizes[-1] / (4 * alone.parameters), "x the model")
    values["repeated_rounds"] = (attempts, "")
    return [
        Figure(name=f"{strategy}_{name}", value=value, unit=unit, at_most=AIMS[strategy].get(name))
        for name, (value, unit) in values.items()
    ]


def _figures(before: Moment, after: Moment, rounds: int, alone: Alone, floor_s: float) -> dict[str, tuple[float, str]]:
    """Return the values and units of an average round between two moments."""
    pairs = [(before.counters[pid], now) for pid, now in after.counters.items() if pid in before.counters]
    cpu_s = {role: sum(now.cpu_s - then.cpu_s for then, now in pairs if now.role == role) / rounds for role in ROLES}
    training_s = (after.steps - before.steps) * alone.step_s / rounds
    overhead_s = sum(cpu_s.values()) - training_s

    # A fork server only waits, and its memory is that of the libraries in its children.
    of_sites = [(then, now) for then, now in pairs if now.is_at_site and now.cpu_s - then.cpu_s > 0.01]
    memory_bytes = sum(now.peak_bytes for _, now in of_sites) / SITES
    first_memory_bytes = sum(then.peak_bytes for then, _ in of_sites) / SITES
    all_models_bytes = SITES * rounds * 4 * alone.parameters
    written = sum(now.written_bytes - then.written_bytes for then, now in of_sites) / all_models_bytes
    cancelled = sum(now.cancelled_bytes - then.cancelled_bytes for then, now in of_sites) / all_models_bytes

    return {
        "overhead": (overhead_s / floor_s, "x the floor"),
        "bits": (32 * (after.line_bytes - before.line_bytes) / all_models_bytes, "bits"),
        "memory": (memory_bytes / alone.peak_bytes, "x the script"),
        "written": (written, "x the model"),
        "flushed": (written - cancelled, "x the model"),
        "overhead_cpu": (overhead_s, "s"),
        "floor_cpu": (floor_s, "s"),
        "training_cpu": (training_s, "s"),
        **{f"{role}_cpu": (seconds, "s") for role, seconds in cpu_s.items()},
        "site_memory": (memory_bytes / 1e6, "MB"),
        "first_rounds_memory": (first_memory_bytes / 1e6, "MB"),
    }


def _start_run(coordinator: Coordinator, strategy: str, rounds: int) -> None:
    """Start a run with one epoch in each round, whose first model comes from the sites."""
    recipe = coordinator.data.with_name("recipe.toml")
    recipe.write_text(f'name = "bench"\ntask = "bench"\n[cohort]\nmin = {SITES}\n')
    command = [sys.executable, "-m", "murmur", "run", "start", recipe, "--data", coordinator.data]
    subprocess.run([*command, "--strategy", strategy, "--rounds", str(rounds)], check=True, stdout=sys.stderr)


def _steps_s() -> list[float]:
    """Return the CPU seconds of each step that the scripts have taken so far."""
    return [*map(float, Path(os.environ["BENCH_STEPS"]).read_text().split())]


if __name__ == "__main__":
    main()
