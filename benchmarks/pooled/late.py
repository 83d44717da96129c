"""Should a late update be discounted? The same workloads as tasks, in a world where one site is four times slower."""

import argparse
from functools import partial
from itertools import product
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import torch
from torch import nn
from torch.utils.data import TensorDataset

import murmur
from murmur.protocol.late_updates import AGE_EXPONENT, discount
from murmur.simulation.resolve_recipe import unnamed_recipe
from murmur.simulation.worlds.settings import World

from .data import Data, divide
from .trial import measure
from .workloads import WORKLOADS

NAMES = ("dense", "batch-norm", "high-rate", "words")
SEEDS = (10, 11, 12)
ROUNDS = 12


class Site:
    criterion = nn.CrossEntropyLoss()

    def __init__(self, name: str, examples: TensorDataset) -> None:
        self._name = name
        self._examples = examples

    def model(self) -> nn.Module:
        return WORKLOADS[self._name].model()

    def optimizer(self, model: nn.Module) -> Any:
        return WORKLOADS[self._name].optimizer(model.parameters())

    def data(self, split: str) -> TensorDataset | None:
        return self._examples if split == "train" else None


def score(name: str, data: Data, division: str, seed: int, exponent: float) -> float:
    workload = WORKLOADS[name]
    rows_by_site = {f"site-{number}": rows for number, rows in enumerate(divide(data, division, seed))}
    sites = {site: Site(name, TensorDataset(data.x[rows], data.y[rows])) for site, rows in rows_by_site.items()}
    speeds = [f"{site},{len(rows) / (400 if site == 'site-0' else 100)}" for site, rows in rows_by_site.items()]
    train = {"batch_size": workload.batch_size, "schedule": workload.schedule or "constant"}
    recipe = unnamed_recipe({"rounds": ROUNDS, "seed": seed, "cohort": {"max_late": 10}, "train": train})

    rule = patch("murmur.engine.task.late_result.discount", side_effect=partial(discount, exponent=exponent))
    with TemporaryDirectory() as folder, rule as used_rule:
        trace = Path(folder, "trace.csv")
        trace.write_text("\n".join(["client,examples_per_s", *speeds]))
        world = World(trace=str(trace))
        history = murmur.simulate(sites, recipe=recipe, world=world, backend="sequential", progress=False)
    assert used_rule.called, "no update was late"

    model = workload.model()
    model.load_state_dict(history.state_dict())
    return measure(model, workload, data)["score"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="the folder with the data sets")
    folder = parser.parse_args().data
    torch.set_num_threads(1)

    for name, division in product(NAMES, ("random-5", "0.5-5")):
        score_with = partial(score, name, WORKLOADS[name].read(folder), division)
        gains = [score_with(seed, 0.0) - score_with(seed, AGE_EXPONENT) for seed in SEEDS]
        spread = f"{min(gains):+.1f} to {max(gains):+.1f}"
        print(f"{name}, {division}: {fmean(gains):+.1f} points without the discount ({spread})", flush=True)


if __name__ == "__main__":
    main()
