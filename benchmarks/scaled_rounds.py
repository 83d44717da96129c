"""Accuracy of whole runs with masks in 16 bits, beside plain runs with the same seeds.

Both workloads have sites that differ much. Fashion-MNIST has five with skewed classes, a CNN with BatchNorm, and SGD.
Omniglot has its 20 writers, a dense network that names the alphabet, and AdamW with a warm-up and a cosine schedule.
"""

import logging
import statistics
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from murmur.simulation import from_arrays, simulate
from murmur.simulation.partitioning import by_group, dirichlet

from . import report

SEEDS = 5


@dataclass(frozen=True, kw_only=True, slots=True)
class Workload:
    """A federation's data and model, and the arguments of `simulate`."""

    model: Callable[[], nn.Module]
    train_data: tuple[Tensor, Tensor]
    test_data: tuple[Tensor, Tensor]
    partition: Any
    settings: dict[str, Any]


class Repetitions(logging.Handler):
    """Counts the rounds that a simulation repeats."""

    count = 0

    def emit(self, record: logging.LogRecord) -> None:
        self.count += record.getMessage() == "a second attempt"


def main() -> None:
    parser = report.options("scaled_rounds", __doc__)
    parser.add_argument("--data", type=Path, help="fashion_mnist.npz")
    parser.add_argument("--omniglot", type=Path, help="omniglot_small.npz, as in examples/omniglot_writers")
    options = parser.parse_args()
    torch.set_num_threads(1)

    seeds = range(1 if options.quick else SEEDS)
    figures = list[report.Figure]()
    if options.data:
        figures += compare("fashion", fashion_mnist(options.data), seeds)
    if options.omniglot:
        figures += compare("omniglot", omniglot(options.omniglot), seeds)
    report.print_report(report.document(figures, folder=Path(options.dir), quick=options.quick), options.form)


def compare(name: str, workload: Workload, seeds: range) -> list[report.Figure]:
    """Return the accuracies of plain and masked runs, and what the masked ones have sent and repeated."""
    repetitions = Repetitions()
    logging.getLogger("murmur").addHandler(repetitions)
    logging.getLogger("murmur.simulation.rounds").setLevel(logging.INFO)
    accuracies = {"plain": list[float](), "scaled": list[float]()}
    bits = list[float]()
    for seed in seeds:
        accuracies["plain"].append(run(workload, seed, secure=False)[0])
        accuracy, round_bits = run(workload, seed, secure="ideal")
        accuracies["scaled"].append(accuracy)
        bits += round_bits[1:]
        report.note(f"{name}, seed {seed}: {accuracies['plain'][-1]:.2f} plain, {accuracy:.2f} scaled")
    logging.getLogger("murmur").removeHandler(repetitions)

    figures = [
        report.Figure(name=f"{name}_bits", value=statistics.mean(bits), unit="bits"),
        report.Figure(name=f"{name}_repeated", value=repetitions.count, unit=f"of {len(bits)}"),
    ]
    for kind, values in accuracies.items():
        figures.append(report.Figure(name=f"{name}_{kind}", value=statistics.mean(values), unit="%"))
        figures.append(report.Figure(name=f"{name}_{kind}_lowest", value=min(values), unit="%"))
        figures.append(report.Figure(name=f"{name}_{kind}_highest", value=max(values), unit="%"))
    return figures


def run(workload: Workload, seed: int, *, secure: Any) -> tuple[float, list[float]]:
    """Return a run's final accuracy in percent, and the bits per value of an upload in each round."""
    clients = from_arrays(*workload.train_data, workload.model, by=workload.partition)
    history = simulate(clients, seed=seed, secure=secure, backend="sequential", progress=False, **workload.settings)

    model = workload.model().eval()
    weights = history.state_dict()
    model.load_state_dict(weights)
    inputs, classes = workload.test_data
    with torch.no_grad():
        accuracy = float((model(inputs).argmax(1) == classes).double().mean())

    values = sum(tensor.numel() for tensor in weights.values())
    return 100 * accuracy, [8 * round.sent_bytes / len(round.cohort) / values for round in history.rounds]


def fashion_mnist(path: Path) -> Workload:
    def read(split: str, count: int) -> tuple[Tensor, Tensor]:
        with np.load(path) as file:
            images = torch.from_numpy(file[f"x_{split}"][:count])
            classes = torch.from_numpy(file[f"y_{split}"][:count])
        return images.unsqueeze(1) / 255, classes.long()

    def model() -> nn.Module:
        def block(inputs: int, outputs: int) -> nn.Module:
            return nn.Sequential(nn.Conv2d(inputs, outputs, 3, stride=2, padding=1), nn.BatchNorm2d(outputs), nn.ReLU())

        return nn.Sequential(
            block(1, 8), block(8, 16), nn.Flatten(), nn.Linear(784, 384), nn.ReLU(), nn.Linear(384, 10)
        )

    images, classes = read("train", 3000)
    return Workload(
        model=model,
        train_data=(images, classes),
        test_data=read("test", 5000),
        partition=dirichlet(classes.numpy(), 5, alpha=0.5),
        settings={"rounds": 20, "train": {"lr": 0.05, "batch_size": 50}},
    )


def omniglot(path: Path) -> Workload:
    with np.load(path) as file:
        ink = np.unpackbits(file["ink"], axis=1)[:, : 105 * 105].reshape(-1, 1, 105, 105)
        alphabets = torch.from_numpy(file["alphabet"]).long()
        writers = file["drawer"]
    images = nn.functional.avg_pool2d(torch.from_numpy(ink).float(), 5).flatten(1)
    is_test = torch.from_numpy(np.random.default_rng(0).random(len(images)) < 0.25)

    def model() -> nn.Module:
        return nn.Sequential(
            nn.Linear(21 * 21, 600), nn.LayerNorm(600), nn.ReLU(), nn.Linear(600, int(alphabets.max()) + 1)
        )

    train = {"optimizer": "AdamW", "lr": 0.005, "batch_size": 64, "schedule": "cosine", "warmup": 0.1}
    return Workload(
        model=model,
        train_data=(images[~is_test], alphabets[~is_test]),
        test_data=(images[is_test], alphabets[is_test]),
        partition=by_group(writers[~is_test.numpy()]),
        settings={"rounds": 20, "train": train},
    )


if __name__ == "__main__":
    main()
