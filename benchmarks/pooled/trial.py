"""Trains one workload with one division and seed: pooled, at each site alone, and in masked simulations."""

from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch
from safetensors.torch import load_file, save_file
from torch import nn

import murmur
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.auto import fitted_to_data, mean_passes
from murmur.protocol.recipes.choices import Choices
from murmur.protocol.recipes.inputs import InputKind
from murmur.protocol.recipes.profile import OwnLoop, TaskProfile
from murmur.protocol.recipes.resolve import resolve

from .data import Data, divide
from .train import train
from .workloads import WORKLOADS, Workload

SCRIPT = Path(__file__).with_name("train.py")
BINS = 10  # of the calibration error


def trial(name: str, data: Data, division: str, seed: int) -> dict[str, Any]:
    """Return each method's results. "longer" is FedAvg with as many examples as `auto` computes."""
    workload = WORKLOADS[name]
    rows_of_sites = divide(data, division, seed)
    sizes = [*map(len, rows_of_sites)]
    recipe = _recipe_of_auto(workload, sizes)
    work = [_work_of(size, sum(sizes), workload, recipe) for size in sizes]

    with TemporaryDirectory() as folder:
        files = [f"{folder}/{number}.safetensors" for number in range(1 + len(rows_of_sites))]
        for file, rows in zip(files, [np.flatnonzero(~data.is_test), *rows_of_sites], strict=True):
            save_file({"x": data.x[rows].contiguous(), "y": data.y[rows].contiguous()}, file)

        def federated(strategy: str, passes: int = 1) -> dict[str, float]:
            sites = {f"site-{Path(file).stem}": murmur.Script(SCRIPT, [name, file, seed, passes]) for file in files[1:]}
            model = workload.model()
            try:
                history = murmur.simulate(
                    sites, strategy={"name": strategy}, secure=True, seed=seed, backend="sequential", progress=False
                )
            except OperatorError as error:
                if "NaN" not in error.detail:
                    raise
                return measure(model, workload, data) | {"diverged": True}  # it counts as an untrained model
            model.load_state_dict(load_file(history.model))
            return measure(model, workload, data)

        pooled, *alone = (measure(train(name, file, seed), workload, data) for file in files)
        return {
            "rounds": recipe.rounds,
            "work": [round(share, 3) for share in work],
            "pooled": pooled,
            "alone": {key: round(fmean(site[key] for site in alone), 3) for key in pooled},
            "fedavg": federated("fedavg"),
            "longer": federated("fedavg", passes=round(sum(work))),
            "auto": federated("auto"),
        }


@torch.no_grad()
def measure(model: nn.Module, workload: Workload, data: Data) -> dict[str, float]:
    """Return the test loss, and in points the score and the expected calibration error."""
    output = model.eval()(data.x[data.is_test])
    target = data.y[data.is_test]
    confidence, predicted = output.softmax(1).nan_to_num().max(1)
    errors = (confidence - (predicted == target).float()).flatten()
    errors_by_bin = (confidence.flatten() * BINS).long().bincount(errors)
    results = {
        "score": 100 * workload.score(output, target),
        "loss": nn.functional.cross_entropy(output, target),
        "calibration": 100 * errors_by_bin.abs().sum() / len(errors),
    }
    return {key: round(float(value), 3) for key, value in results.items()}


def _recipe_of_auto(workload: Workload, sizes: list[int]) -> Recipe:
    """Return the settings that `auto` has once the sites have counted."""
    choices = Choices(chosen={"name": "pooled", "task": "pooled", "strategy.name": "auto"})
    profile = TaskProfile(kind=InputKind.SCRIPT, loop=OwnLoop(length=workload.epochs))
    return fitted_to_data(resolve(choices, profile, sites=len(sizes)).recipe, sum(sizes), len(sizes))


def _work_of(examples: int, total: int, workload: Workload, recipe: Recipe) -> float:
    """Return the examples that a site computes with `auto`, as a share of those of pooled training."""
    passes = recipe.rounds * mean_passes(recipe, examples, total, workload.batch_size)
    return passes * examples / (workload.epochs * total)
