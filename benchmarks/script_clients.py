"""The time and the memory of a script's simulated clients, as multiples of the script's own.

python -m benchmarks.script_clients --data fashion_mnist.npz
"""

import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import psutil

from .report import Figure, document, options, print_report

LOOK_EVERY_S = 1.0  # reading a process's shared pages takes some milliseconds
SCRIPT = """
import sys
import numpy as np, torch, murmur
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

data = np.load(sys.argv[1])
x, test_x = (torch.tensor(data[name])[:, None] / 255 for name in ("x_train", "x_test"))
train = DataLoader(TensorDataset(x, torch.tensor(data["y_train"]).long()), 32, shuffle=True)
test = DataLoader(TensorDataset(test_x, torch.tensor(data["y_test"]).long()), 1000)

convolutions = [nn.Conv2d(1, 16, 5, 2), nn.ReLU(), nn.Conv2d(16, 32, 5, 2), nn.ReLU(), nn.Flatten(), nn.Linear(512, 10)]
dense = [nn.Flatten(), nn.Linear(784, 200), nn.ReLU(), nn.Linear(200, 10)]
model = nn.Sequential(*(dense if sys.argv[2] == "dense" else convolutions))
optimizer = torch.optim.SGD(model.parameters(), 0.05)
for epoch in murmur.epochs(range(int(sys.argv[3])), model, train, test=test):
    for inputs, targets in train:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
"""


class Cost(NamedTuple):
    seconds: float
    gigabytes: float


def main() -> None:
    parser = options("script_clients", __doc__, ("dense", "cnn"))
    parser.add_argument("--data", type=Path, required=True, help="with x_train, y_train, x_test and y_test")
    chosen = parser.parse_args()

    figures: list[Figure] = []
    for model in chosen.only or ("dense", "cnn"):
        with TemporaryDirectory(dir=chosen.dir) as folder:
            Path(folder, "train.py").write_text(SCRIPT)
            figures += measure(Path(folder), str(chosen.data.resolve()), model, rounds=1 if chosen.quick else 10)
    print_report(document(figures, folder=Path(chosen.dir), quick=chosen.quick), chosen.form)


def measure(folder: Path, data: str, model: str, rounds: int) -> list[Figure]:
    def simulated(clients: int, cohort: int) -> Cost:
        words = ["--clients", str(clients), "--cohort", str(cohort), "--strategy", "fedavg", "--no-store"]
        return cost_of(["-m", "murmur", "simulate", "train.py", *words, "--", data, model, str(rounds)], folder)

    alone = cost_of(["train.py", data, model, str(rounds)], folder)
    all_twenty = simulated(20, 20)
    ratio = all_twenty.seconds / alone.seconds
    figures = [
        Figure(name=f"{model}: time of 20 clients", value=ratio, unit="x", at_most=1.5, note=_both(all_twenty, alone))
    ]
    for clients, cohort in ((100, 10), (1000, 20)):
        cost = simulated(clients, cohort)
        name = f"{model}: memory of {clients:,} clients, {cohort} in a round"
        figures.append(
            Figure(name=name, value=cost.gigabytes / alone.gigabytes, unit="x", at_most=2, note=_both(cost, alone))
        )
    return figures


def cost_of(arguments: list[str], folder: Path) -> Cost:
    """Run Python, and return its time, and the peak of all processes in that folder. Shared pages count once."""
    began = time.monotonic()
    peak_bytes = 0
    with subprocess.Popen([sys.executable, *arguments], cwd=folder, stdout=subprocess.DEVNULL) as process:
        while process.returncode is None:
            peak_bytes = max(peak_bytes, sum(_bytes_if_in(other, folder) for other in psutil.process_iter()))
            with suppress(subprocess.TimeoutExpired):
                process.wait(LOOK_EVERY_S)
    if process.returncode:
        raise SystemExit(f"{' '.join(arguments)} has failed")
    return Cost(time.monotonic() - began, peak_bytes / 1e9)


def _bytes_if_in(process: psutil.Process, folder: Path) -> int:
    """The copy from which clients start outlives its parent, so it is nobody's child."""
    with suppress(psutil.Error):
        return process.memory_full_info().pss if Path(process.cwd()) == folder.resolve() else 0
    return 0


def _both(cost: Cost, alone: Cost) -> str:
    return f"{cost.seconds:.0f} s and {cost.gigabytes:.2f} GB; alone {alone.seconds:.0f} s and {alone.gigabytes:.2f} GB"


if __name__ == "__main__":
    main()
