"""Five real masked agents, one of them four times slower: wait for it, drop it, or let its updates count late.

The sites have Fashion-MNIST with skewed classes, and train a dense network for 30 steps in a round. Each step pauses,
which stands for hardware of that speed. All rules get the same seed and the same wall time.
"""

import os
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from murmur.engine.model.files import initial_model
from murmur.protocol.recipe import parse_recipe

from . import report
from .federation import federation, wait_for_round
from .process import Coordinator

SITES = 5
SLOW_SITE = 4
SLOWER = 4
STEP_S = 0.1
TARGET = 0.70
DATA = "MURMUR_BENCHMARK_DATA"  # the variable that tells the agents' tasks where the images are
SEED = "MURMUR_BENCHMARK_SEED"  # and the one that tells them how to divide these
RULES: dict[str, dict[str, Any]] = {
    "wait": {},
    "drop": {"size": SITES - 1, "over_select": SITES / (SITES - 1)},
    "late": {"max_late": 10},
}


class Site:
    """The task of one site."""

    def __init__(self, site: int = 0) -> None:
        self._site = site

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10))

    def data(self, split: str) -> TensorDataset | None:
        if split != "train":
            return None
        images, classes = read("train")
        rows = rows_of_sites(classes)[self._site]
        return TensorDataset(images[rows] / 255, classes[rows])

    def loss(self, output: Tensor, target: Tensor) -> Tensor:
        time.sleep(STEP_S * SLOWER if self._site == SLOW_SITE else STEP_S)
        return nn.functional.cross_entropy(output, target, reduction="sum")


class Point(NamedTuple):
    """A version's time since the run began, and its accuracy on all test images and on the slow site's mix of them."""

    at_s: float
    accuracy: float
    slow_site_accuracy: float


def main() -> None:
    parser = report.options("late_updates", __doc__)
    parser.add_argument("--data", type=Path, required=True, help="fashion_mnist.npz")
    parser.add_argument("--seconds", type=float, default=130.0, help="for each rule [%(default)s]")
    parser.add_argument("--seed", type=int, default=0, help="of the division, the model and the batches [%(default)s]")
    options = parser.parse_args()
    os.environ[DATA] = str(options.data.resolve())
    os.environ[SEED] = str(options.seed)
    torch.set_num_threads(1)

    figures = list[report.Figure]()
    for rule, cohort in RULES.items():
        # Each rule gets new sites, because they refuse to sum updates to one model with different sites.
        with (
            tempfile.TemporaryDirectory(dir=options.dir) as folder,
            federation(Path(folder), SITES, task="benchmarks.late_updates:Site") as coordinator,
        ):
            train(coordinator, {}, seed=options.seed + 1, seconds=0.0)  # loads the data, which no rule should pay for
            curve = train(coordinator, cohort, seed=options.seed, seconds=options.seconds)
        figures += figures_of(rule, curve)
    report.print_report(report.document(figures, folder=Path(options.dir), quick=options.quick), options.form)


def figures_of(rule: str, curve: list[Point]) -> list[report.Figure]:
    """Return when a run reached the target, and its accuracies in the last quarter of its time."""
    last_quarter = [point for point in curve if point.at_s >= 0.75 * curve[-1].at_s]
    reached_s = next((point.at_s for point in curve if point.accuracy >= TARGET), None)
    overall = statistics.mean(point.accuracy for point in last_quarter)
    at_slow_site = statistics.mean(point.slow_site_accuracy for point in last_quarter)
    return [
        report.Figure(name=f"{rule}_to_target", value=reached_s, unit="s"),
        report.Figure(name=f"{rule}_rounds", value=len(curve), unit=""),
        report.Figure(name=f"{rule}_accuracy", value=100 * overall, unit="%"),
        report.Figure(name=f"{rule}_at_slow_site", value=100 * at_slow_site, unit="%"),
    ]


def train(coordinator: Coordinator, cohort: dict[str, Any], *, seed: int, seconds: float) -> list[Point]:
    """Run rounds for this long, but at least one, and measure their versions."""
    settings = {"name": "late", "task": "bench", "rounds": 10_000, "seed": seed, "metrics": [], "cohort": cohort}
    recipe = parse_recipe(
        settings | {"strategy": {"name": "fedavg"}, "train": {"steps": 30, "batch_size": 32, "lr": 0.05}}
    )
    model_file = coordinator.data.parent / "model.safetensors"
    initial_model(Site(), seed, model_file)

    with coordinator.admin() as admin:
        while sum(site.online for site in admin.clients()) < SITES:
            time.sleep(0.5)
        run = admin.start_run(recipe, model_file)
        time.sleep(seconds)
        wait_for_round(coordinator, run, 1)
        admin.stop_run(run)

        first, *versions = sorted(admin.versions(run), key=lambda version: version.n)
        curve = list[Point]()
        for version in versions:
            admin.pull(version.sha256, model_file)
            curve.append(Point((version.created_at - first.created_at).total_seconds(), *measure(model_file)))
    return curve


def measure(model_file: Path) -> tuple[float, float]:
    """Return a model's accuracy on all test images, and on the slow site's mix of classes."""
    model = Site().model()
    model.load_state_dict(load_file(model_file))
    images, classes = read("test")
    with torch.no_grad():
        is_right = (model(images / 255).argmax(1) == classes).float()

    _, train_classes = read("train")
    slow_classes = train_classes[rows_of_sites(train_classes)[SLOW_SITE]]
    slow_mix = slow_classes.bincount(minlength=10) / len(slow_classes)
    accuracy_by_class = torch.zeros(10).index_add(0, classes, is_right) / classes.bincount()
    return float(is_right.mean()), float(accuracy_by_class @ slow_mix)


def read(split: str) -> tuple[Tensor, Tensor]:
    with np.load(os.environ[DATA]) as file:
        return torch.from_numpy(file[f"x_{split}"]).flatten(1), torch.from_numpy(file[f"y_{split}"]).long()


def rows_of_sites(classes: Tensor) -> list[Tensor]:
    """Divide each class among the sites, with shares from a Dirichlet distribution."""
    rng = np.random.default_rng(int(os.environ[SEED]))
    rows_by_site: list[list[int]] = [[] for _ in range(SITES)]
    for label in range(10):
        rows = rng.permutation(np.flatnonzero(classes.numpy() == label))
        cuts = (np.cumsum(rng.dirichlet([0.5] * SITES)) * len(rows)).astype(int)[:-1]
        for site_rows, part in zip(rows_by_site, np.split(rows, cuts), strict=True):
            site_rows.extend(part.tolist())
    return [torch.tensor(site_rows) for site_rows in rows_by_site]


if __name__ == "__main__":
    main()
