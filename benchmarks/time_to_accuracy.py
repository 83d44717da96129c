"""Seconds until a script is within one point of its pooled accuracy, with Murmur's `auto` and each system's FedAvg.

Four sites have skewed classes of Fashion-MNIST. FedAvg gets as many local steps as `auto`. Only Murmur uses masks.
The time begins when the system's first process starts. FLARE needs MURMUR_PEER_NVFLARE, as in `versus_flower`.
"""

import math
import os
import tempfile
import time
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

import numpy as np
import torch
from safetensors.numpy import load_file, save_file

from murmur.protocol.recipe import parse_recipe
from murmur.protocol.recipes.pace import Loader, Pace

from . import report
from .federation import federation, wait_for_round
from .versus import fashion
from .versus_flower import CLIENTS, ON_ONE_MACHINE, PATIENCE_S, Measured, Weights, flare, flower

IMAGES = 12_000
POOLED_EPOCHS = 8
ROUNDS = 2 * POOLED_EPOCHS
DIRICHLET = 0.5
MARGIN = 0.01

Versions = list[tuple[float, list[np.ndarray]]]  # when each round ended, and its weights


def main() -> None:
    parser = report.options("time_to_accuracy", __doc__, SYSTEMS)
    parser.add_argument("--data", type=Path, required=True, help="fashion_mnist.npz")
    options = parser.parse_args()
    image_count, rounds = (600, 2) if options.quick else (IMAGES, ROUNDS)
    os.environ |= ON_ONE_MACHINE | {"BENCH_WORKLOAD": "fashion", "BENCH_MASKED": "0"}
    os.environ |= {"BENCH_CLIENTS": str(CLIENTS), "BENCH_ROUNDS": str(rounds)}
    torch.set_num_threads(1)

    data = np.load(options.data)
    images = _scale_pixels(data["x_train"][:image_count])
    labels = data["y_train"][:image_count].astype(np.int64)
    accuracy_of = partial(_accuracy, images=_scale_pixels(data["x_test"]), labels=data["y_test"])
    torch.manual_seed(0)
    first = {name: tensor.numpy() for name, tensor in fashion.net().state_dict().items()}
    pooled = accuracy_of(_train_pooled(first, images, labels))

    figures = [report.Figure(name="pooled", value=100 * pooled, unit="%")]
    for name in options.only or SYSTEMS:
        if name == "flare" and "MURMUR_PEER_NVFLARE" not in os.environ:
            continue
        with tempfile.TemporaryDirectory(dir=options.dir) as folder:
            os.environ["BENCH_FOLDER"] = folder
            _write_sites(Path(folder), images, labels, rounds)
            start_s = time.time()
            curve = [
                (end_s - start_s, accuracy_of(weights)) for end_s, weights in SYSTEMS[name](Path(folder), first, rounds)
            ]
        report.note(f"{name}: " + ", ".join(f"{accuracy:.1%} at {seconds:.0f} s" for seconds, accuracy in curve))
        figures += _figures(name, curve, target=pooled - MARGIN)
    report.print_report(report.document(figures, folder=Path(options.dir), quick=options.quick), options.form)


def _figures(name: str, curve: list[tuple[float, float]], target: float) -> list[report.Figure]:
    target_round = next((number for number, (_, accuracy) in enumerate(curve, 1) if accuracy >= target), None)
    return [
        report.Figure(name=f"{name}_rounds", value=target_round, unit=""),
        report.Figure(name=f"{name}_time", value=target_round and curve[target_round - 1][0], unit="s"),
        report.Figure(name=f"{name}_accuracy", value=100 * curve[-1][1], unit="%"),
    ]


def _scale_pixels(pixels: np.ndarray) -> np.ndarray:
    return pixels.reshape(-1, 1, 28, 28).astype(np.float32) / 255


@torch.no_grad()
def _accuracy(weights: Iterable[np.ndarray], images: np.ndarray, labels: np.ndarray) -> float:
    predicted = fashion.net_with(weights)(torch.from_numpy(images)).argmax(1)
    return float(np.mean(predicted.numpy() == labels))


def _train_pooled(first: Weights, images: np.ndarray, labels: np.ndarray) -> list[np.ndarray]:
    model = fashion.net_with(first.values())
    optimizer = torch.optim.SGD(model.parameters(), fashion.LR)
    for epoch in range(POOLED_EPOCHS):
        fashion.train_epoch(model, optimizer, fashion.loader_of(images, labels), epoch / POOLED_EPOCHS)
    return [tensor.numpy() for tensor in model.state_dict().values()]


def _write_sites(folder: Path, images: np.ndarray, labels: np.ndarray, rounds: int) -> None:
    rng = np.random.default_rng(0)
    shares_by_class = rng.dirichlet([DIRICHLET] * CLIENTS, 10)
    site_of_image = np.array([rng.choice(CLIENTS, p=shares_by_class[label]) for label in labels])
    for site in range(CLIENTS):
        rows = np.flatnonzero(site_of_image == site)
        batches = math.ceil(len(rows) / fashion.BATCH_SIZE)
        loader = Loader(examples=len(rows), batches=batches, batch_size=fashion.BATCH_SIZE)
        steps = [Pace(pooled_examples=len(labels)).plan(loader).size] * rounds
        steps.append(1)  # FLARE starts one more round
        np.savez(folder / f"site{site}.npz", x=images[rows], y=labels[rows], steps=steps)


def _murmur(strategy: str, folder: Path, first: Weights, rounds: int) -> Versions:
    os.environ["BENCH_STRATEGY"] = strategy
    file = folder / "model.safetensors"
    save_file(first, file)
    recipe = {"name": "bench", "task": "bench", "rounds": rounds, "metrics": [], "strategy": {"name": strategy}}
    recipe |= {"cohort": {"min": CLIENTS, "patience_s": PATIENCE_S}}

    versions: Versions = []
    with federation(folder, CLIENTS, task=fashion.__file__) as coordinator, coordinator.admin() as admin:
        run = admin.start_run(parse_recipe(recipe), file)
        for number in range(1, rounds + 1):
            wait_for_round(coordinator, run, number)
            end_s = time.time()
            admin.pull(admin.versions(run, n=number)[0].sha256, file)
            weights = load_file(file)
            versions.append((end_s, [weights[name].copy() for name in first]))
    return versions


def _other_system(
    system: Callable[[Path, Weights, int], Measured], folder: Path, first: Weights, rounds: int
) -> Versions:
    system(folder, first, rounds)
    ends = map(float, (folder / "marks").read_text().split())
    return [(end_s, [*np.load(folder / f"version{number}.npz").values()]) for number, end_s in enumerate(ends, 1)]


SYSTEMS = {
    "auto": partial(_murmur, "auto"),
    "murmur": partial(_murmur, "fedavg"),
    "flower": partial(_other_system, flower),
    "flare": partial(_other_system, flare),
}

if __name__ == "__main__":
    main()
