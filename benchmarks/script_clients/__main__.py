"""The time and the memory of a script's simulated clients, compared with the script alone and with Flower.

python -m benchmarks.script_clients --data fashion_mnist.npz
"""

import json
import subprocess
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import psutil

from ..report import PACKAGES, Figure, document, median, options, print_report
from ..simulation_peers import peer_environment

HERE = Path(__file__).parent
LOOK_EVERY_S = 1.0  # reading a process's shared pages takes some milliseconds
WORKS = {"dense": ("loop.py", 10), "cnn": ("loop.py", 3), "vit": ("trainer.py", 2)}  # each script, and its epochs
IN_PYTHON = """
import json, sys, murmur
clients, cohort, script, *arguments = sys.argv[1:]
history = murmur.simulate(
    script, clients=int(clients), cohort=int(cohort), strategy={"name": "fedavg"}, options={"args": arguments}
)
print(json.dumps({"rounds": [{"seconds": round.seconds} for round in history.rounds]}))
"""


class Cost(NamedTuple):
    seconds: float
    gigabytes: float
    output: str


def main() -> None:
    parser = options("script_clients", __doc__, WORKS)
    parser.add_argument("--data", type=Path, required=True, help="with x_train, y_train, x_test and y_test")
    parser.add_argument("--python", action="store_true", help="call `simulate` instead of the command")
    chosen = parser.parse_args()

    figures: list[Figure] = []
    for network in chosen.only or WORKS:
        script, epochs = WORKS[network]
        arguments = [str(chosen.data.resolve()), network, str(2 if chosen.quick else epochs)]
        with TemporaryDirectory(dir=chosen.dir) as folder:
            figures += measure(HERE / script, arguments, Path(folder), in_python=chosen.python)
    packages = (*PACKAGES, "flwr", "ray", "transformers")
    print_report(document(figures, folder=Path(chosen.dir), quick=chosen.quick, packages=packages), chosen.form)


def measure(script: Path, arguments: list[str], folder: Path, *, in_python: bool) -> list[Figure]:
    def simulated(clients: int, cohort: int) -> Cost:
        looks = cohort < clients
        if in_python:
            return cost_of(["-c", IN_PYTHON, str(clients), str(cohort), str(script), *arguments], folder, looks=looks)
        words = ["--clients", str(clients), "--cohort", str(cohort), "--strategy", "fedavg", "--no-store", "--json"]
        return cost_of(["-m", "murmur", "simulate", str(script), *words, "--", *arguments], folder, looks=looks)

    def compared(name: str, ratio: float, at_most: float, cost: Cost) -> Figure:
        note = f"{_describe(cost)}; alone {_describe(alone)}"
        return Figure(name=f"{network}_{name}", value=ratio, unit="x", at_most=at_most, note=note)

    def round_of(other: str) -> float:
        cost_of([str(HERE / other), *arguments, "100", "10"], folder, peer_environment(folder, HERE), looks=False)
        return median(json.loads((folder / "rounds.json").read_text())[1:])

    network = arguments[1]
    alone = cost_of([str(script), *arguments], folder)
    twenty, hundred, thousand = simulated(20, 20), simulated(100, 10), simulated(1000, 20)
    round_s = median([round["seconds"] for round in json.loads(hundred.output.splitlines()[-1])["rounds"]][1:])
    figures = [
        compared("time_20", twenty.seconds / alone.seconds, 1.5, twenty),
        compared("memory_100", hundred.gigabytes / alone.gigabytes, 2, hundred),
        compared("memory_1000", thousand.gigabytes / alone.gigabytes, 2, thousand),
        Figure(name=f"{network}_round", value=round_s, unit="s"),
    ]
    if script.name == "loop.py":
        flower_s = round_of("flower.py")
        figures += [
            Figure(name=f"{network}_vs_flwr", value=flower_s / round_s, unit="x", at_least=2, note=f"{flower_s:.2f} s"),
            Figure(name=f"{network}_floor_vs_flwr", value=flower_s / round_of("floor.py"), unit="x"),
        ]
    return figures


def cost_of(
    arguments: list[str], folder: Path, environment: Mapping[str, str] | None = None, *, looks: bool = True
) -> Cost:
    """Run Python, and return its time, and the peak of all processes in that folder. Shared pages count once.

    It only `looks` at the memory if asked, because that slows a run with many processes.
    """
    began = time.monotonic()
    peak_bytes = 0
    output, errors = folder / "stdout", folder / "stderr"
    with output.open("w") as stdout, errors.open("w") as stderr:
        command = [sys.executable, *arguments]
        process = subprocess.Popen(command, cwd=folder, env=environment, stdout=stdout, stderr=stderr)
    while process.returncode is None:
        if looks:
            peak_bytes = max(peak_bytes, sum(_bytes_if_in(other, folder) for other in psutil.process_iter()))
        with suppress(subprocess.TimeoutExpired):
            process.wait(LOOK_EVERY_S)
    if process.returncode:
        raise SystemExit(f"{' '.join(arguments)} has failed:\n{errors.read_text()[-3000:]}")
    return Cost(time.monotonic() - began, peak_bytes / 1e9, output.read_text())


def _bytes_if_in(process: psutil.Process, folder: Path) -> int:
    """The copy from which clients start outlives its parent, so it is nobody's child."""
    with suppress(psutil.Error):
        return process.memory_full_info().pss if Path(process.cwd()) == folder.resolve() else 0
    return 0


def _describe(cost: Cost) -> str:
    return f"{cost.seconds:.0f} s" + (f" and {cost.gigabytes:.2f} GB" if cost.gigabytes else "")


if __name__ == "__main__":
    main()
