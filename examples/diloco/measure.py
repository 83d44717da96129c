"""Prints the table of README.md: DiLoCo with and without masks, FedAvg, and training in one place."""

import argparse
from pathlib import Path
from statistics import fmean
from typing import Any

from task import Plays, federation
from torch import Tensor, cat
from torch.utils.data import TensorDataset

from murmur.protocol.recipe import load_recipe
from murmur.simulation import History, simulate

RECIPE = Path(__file__).with_name("recipe.toml")
SITES = 4
MEGABYTE = 1e6

# Changes to the recipe.
PLAIN = {"secure__on": False}
AVERAGING = {"strategy__server_lr": 1.0, "strategy__server_options": {}}
FEDERATED: dict[str, dict[str, Any]] = {
    "DiLoCo, plain": PLAIN,
    "DiLoCo, masks of 32 bits": {},
    "DiLoCo, masks of 16 bits": {"secure__ring_bits": 16, "secure__clip_value": 0.25},
    "FedAvg, masks of 32 bits": AVERAGING,
}
POOLED: dict[str, dict[str, Any]] = {
    "pooled, batches of 32": PLAIN | AVERAGING,
    "pooled, batches of 128": PLAIN | AVERAGING | {"train__batch_size": 32 * SITES},
}


class Pooled(Plays):
    """The training and test examples of all sites in one place."""

    def __init__(self, sites: list[Plays]) -> None:
        self._sites = sites

    def data(self, split: str) -> TensorDataset:
        columns: list[tuple[Tensor, ...]] = [site.data(split).tensors for site in self._sites]
        return TensorDataset(*map(cat, zip(*columns, strict=True)))


def train(sites: list[Plays], changes: dict[str, Any], seeds: int) -> list[History]:
    """Simulate the recipe with these changes, once for each seed."""
    recipe = load_recipe(RECIPE, **changes)
    return [simulate(sites, recipe, seed=seed, secure=None, progress=False) for seed in range(seeds)]


def print_row(name: str, histories: list[History]) -> None:
    losses = [history.final["loss"] for history in histories]
    first = histories[0]
    upload = "none"
    if first.clients > 1:
        upload = f"{sum(round.sent_bytes for round in first.rounds) / first.clients / MEGABYTE:.1f} MB"
    loss_range = f"{min(losses):.3f} to {max(losses):.3f}"
    print(f"| {name} | {fmean(losses):.3f} | {loss_range} | {upload} |", flush=True)  # noqa: T201


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", help="the file shakespeare.jsonl.gz")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=load_recipe(RECIPE).rounds)
    options = parser.parse_args(arguments)

    sites = federation(SITES, options.data)
    length = {"rounds": options.rounds}
    print("| Training | Test loss | Range of seeds | Upload per site |\n|---|---|---|---|")  # noqa: T201
    for name, changes in FEDERATED.items():
        print_row(name, train(sites, changes | length, options.seeds))
    for name, changes in POOLED.items():
        print_row(name, train([Pooled(sites)], changes | length, options.seeds))


if __name__ == "__main__":
    main()
