"""Compares training alone, federated and pooled for a built-in task, or its defaults or its round with a bare loop.

python -m benchmarks.built_in_tasks recipe.toml sites/* --model model.safetensors
python -m benchmarks.built_in_tasks recipe.toml sites/north --cost
python -m benchmarks.built_in_tasks recipe.toml sites/* --script-rates 0.001 0.01
"""

import argparse
import time
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch
from torch.utils.data import ConcatDataset, DataLoader

from murmur.commands.options import parse_values
from murmur.engine.model.files import initial_model
from murmur.engine.session import Session
from murmur.engine.task.job import Job
from murmur.engine.task.task import load_task
from murmur.engine.training.loop import run_job
from murmur.protocol.evaluation.comparison import FEDERATED, POOLED, by_name
from murmur.protocol.evaluation.pooling import measure
from murmur.protocol.evaluation.predictions import Predictions
from murmur.protocol.recipe import Recipe, load_recipe
from murmur.simulation import simulate
from murmur.simulation.baselines import Weights, predictions, train_alone, train_pooled
from murmur.web.paper.evaluation import METRICS, estimate_text

REPEATS = 3
SCRIPT_BATCH_SIZES = {"images": 32, "texts": 32, "chat": 8, "volumes": 2}  # as in the libraries' own examples


def compare(tasks: dict[str, Any], recipe: Recipe, federated: Path, folder: Path) -> None:
    """Print each model's figures on the test data of all sites, with the federated model's paired differences."""
    models = {f"{site} alone": train_alone(task, site, recipe, folder / site) for site, task in tasks.items()}
    models |= {POOLED: train_pooled(tasks, recipe, folder / POOLED), FEDERATED: Weights(federated)}
    by_site = [predictions(task, recipe, [*models.values()], site) for site, task in tasks.items()]
    people = np.concatenate(
        [site_predictions[0].people * len(tasks) + site_number for site_number, site_predictions in enumerate(by_site)]
    )
    pooled = {name: Predictions.joined(parts, people) for name, *parts in zip(models, *by_site, strict=True)}
    print(f"{len(people)} test examples of {len({*people})} people")
    for metric in [*by_name(measure(pooled[FEDERATED]).metrics)][:2]:
        print(f"\n| Model | {METRICS[metric]} | Federated minus this |\n|---|---|---|")
        for name, model_predictions in pooled.items():
            scores = measure(pooled[FEDERATED], model_predictions)
            difference = estimate_text(by_name(scores.differences)[metric]) * (name != FEDERATED)
            print(f"| {name} | {estimate_text(by_name(scores.against)[metric])} | {difference} |")


def compare_defaults(tasks: dict[str, Any], recipe: Recipe, rates: list[float]) -> None:
    """Print the test metric of a masked simulation, and those of a pooled script with as many epochs at each rate."""
    metric = "dice" if recipe.task == "volumes" else "accuracy"
    without_model_table = recipe.model_copy(update={"task_options": {}})  # the tasks have it already
    history = simulate(tasks, without_model_table, secure="real", progress=False)
    print(f"Murmur: {metric} {history.final[metric]:.3f}", flush=True)
    recipe = recipe.model_copy(update={"train": history.recipe.train})  # with the task's default epochs
    for rate in rates:
        model = _pooled_script([*tasks.values()], recipe, rate)
        print(f"script at the rate {rate:g}: {metric} {_test_metric(model, [*tasks.values()], metric):.3f}")


def _pooled_script(tasks: list[Any], recipe: Recipe, rate: float) -> torch.nn.Module:
    """Train the task's model on all sites' examples as a usual script does: with AdamW at a constant rate."""
    torch.manual_seed(recipe.seed)
    task = tasks[0]
    model = task.model().train()
    loss = getattr(task, "criterion", None) or task.loss
    optimizer = torch.optim.AdamW([weights for weights in model.parameters() if weights.requires_grad], lr=rate)

    examples = ConcatDataset([site.data("train") for site in tasks])
    batches = DataLoader(examples, SCRIPT_BATCH_SIZES[recipe.task], True, collate_fn=getattr(task, "collate", None))
    for _ in range(recipe.rounds * recipe.train.epochs):
        for inputs, targets in batches:
            optimizer.zero_grad()
            loss(model(inputs), targets).backward()
            optimizer.step()
    return model.eval()


@torch.no_grad()
def _test_metric(model: torch.nn.Module, tasks: list[Any], metric: str) -> float:
    sums = np.zeros(2)
    for task in tasks:
        for inputs, targets in DataLoader(task.data("test"), collate_fn=getattr(task, "collate", None)):
            sums += [*map(float, task.metrics(model(inputs), targets)[metric])]
    total, count = sums
    return total / count


def cost(task: Any, recipe: Recipe, folder: Path) -> None:
    """Print the CPU seconds of a site's round, with its test, and of a bare loop over the same batches, in float32."""
    train = recipe.train.model_copy(update={"precision": "fp32"})
    session = Session()
    initial_model(task, 0, folder / "first")
    job = Job(id="", kind="train", model=folder / "first", update=folder / "update", train=train, mu=0.0,
              metrics=recipe.metrics, seed=0, round=1, rounds=recipe.rounds, client="a")  # fmt: skip
    run_job(task, job, session=session)  # loads model and data
    model = task.model()
    data = task.data("train")
    test = task.data("test")
    batches = [rows.tolist() for rows in session.schedule(job, data, len(data)).micro_batch_rows()]
    loss = getattr(task, "criterion", None) or task.loss
    collate = getattr(task, "collate", None)

    def bare() -> None:
        model.eval()
        with torch.no_grad():
            for x, y in DataLoader(test, 1 if recipe.task == "volumes" else train.batch_size, collate_fn=collate):
                loss(output := model(x), y)
                task.metrics(output, y)
        optimizer = getattr(torch.optim, train.optimizer)(model.train().parameters(), lr=train.lr)
        for x, y in DataLoader(data, batch_sampler=batches, collate_fn=collate):
            optimizer.zero_grad()
            loss(model(x), y).backward()
            optimizer.step()

    seconds: dict[str, list[float]] = {"bare": [], "round": []}
    for n in range(REPEATS):
        for name, times in seconds.items():
            start_s = time.process_time()
            bare() if name == "bare" else run_job(task, replace(job, id=str(n)), session=session)
            times.append(round(time.process_time() - start_s, 3))
    print(seconds, f"ratio of the best {min(seconds['round']) / min(seconds['bare']):.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("recipe", type=Path)
    parser.add_argument("sites", nargs="+", type=Path, help="the file or folder of each site")
    parser.add_argument("--option", action="append", default=[], help="NAME=VALUE, for the task of each site")
    modes = parser.add_mutually_exclusive_group(required=True)
    modes.add_argument("--model", type=Path, help="the result of a run with this recipe, to compare")
    modes.add_argument("--cost", action="store_true", help="time the first site's round and a bare loop")
    modes.add_argument("--script-rates", nargs="+", type=float, help="compare the recipe with a pooled script")
    options = parser.parse_args()
    recipe = load_recipe(options.recipe)
    shared = parse_values(options.option)
    tasks = {
        site.stem: load_task(
            recipe.task, shared | {"folder" if site.is_dir() else "file": str(site)}, recipe.task_options
        )
        for site in options.sites
    }
    if options.script_rates:
        return compare_defaults(tasks, recipe, options.script_rates)
    with TemporaryDirectory() as folder:
        if options.cost:
            return cost(tasks[options.sites[0].stem], recipe, Path(folder))
        compare(tasks, recipe, options.model, Path(folder))


if __name__ == "__main__":
    main()
