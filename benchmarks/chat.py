"""The chat example: test loss of the federated model, of each site alone and of pooled data, and a round's cost.

python -m benchmarks.chat a.jsonl b.jsonl c.jsonl --to results --federated model.safetensors

Losses are kept in the folder, so an interrupted call continues.
"""

from __future__ import annotations

import argparse
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch

from murmur import Recipe, load_model, simulate
from murmur.clients.engine.loop import run_job
from murmur.clients.engine.parallel.ranks import Ranks
from murmur.clients.engine.session import Session
from murmur.clients.engine.state import initial_model
from murmur.clients.job import Job
from murmur.protocol.recipe import load_recipe
from murmur.simulation.baselines import train_alone
from murmur.tasks.chat import Chat

RECIPE = Path(__file__).parents[1] / "examples" / "chat" / "recipe.toml"


class TrainOnly(Chat):
    def data(self, split: str) -> Any:
        return super().data(split) if split == "train" else None


def site(kind: Any, file: Path, recipe: Recipe) -> Any:
    return kind(file=str(file), **recipe.task_options)


def trained(name: str, files: list[Path], recipe: Recipe, folder: Path) -> Path:
    """A model by its name. The pooled one takes the steps of all sites."""
    sites: dict[str, Any] = {file.stem: site(TrainOnly, file, recipe) for file in files}
    if name == "federated":
        return simulate(sites, recipe=recipe.model_copy(update={"task_options": {}})).save(folder / "model")
    if name == "pooled":
        (pooled := folder / "pooled.jsonl").write_text("\n".join(file.read_text() for file in files))
        sites[name] = site(TrainOnly, pooled, recipe)
        train = recipe.train.model_copy(update={"steps": recipe.train.steps * len(files)})
        recipe = recipe.model_copy(update={"train": train})
    return train_alone(sites[name], name, recipe, folder / "run").model


@torch.no_grad()
def losses(version: Path, files: list[Path], recipe: Recipe) -> np.ndarray:
    """For each test conversation of all sites: the sum of the loss, and its tokens."""
    sites: list[Any] = [site(Chat, file, recipe) for file in files]
    task, model = sites[0], load_model(sites[0], version)
    examples = sorted((example for one in sites for example in one.data("test")), key=lambda pair: len(pair[0]))
    rows: list[tuple[float, float]] = []
    for first in range(0, len(examples), 8):
        inputs, targets = task.collate(examples[first : first + 8])
        pairs = zip(model(inputs).split(1), targets.split(1), strict=True)
        rows += [(float(task.loss(output, target)), float(task.count(target))) for output, target in pairs]
    return np.array(rows)


def cost(file: Path, recipe: Recipe, folder: Path) -> None:
    """CPU seconds of a site's round in the engine, and of a bare loop over the same batches."""
    task: Any = site(TrainOnly, file, recipe)
    initial_model(task, recipe.seed, folder / "model")
    job = Job(id="cost", kind="train", model=folder / "model", update=folder / "update", train=recipe.train, mu=0.0,
              metrics=(), seed=0, round=1, client="a")  # fmt: skip
    session, batches = Session(Ranks.alone("cpu")), list[Any]()
    run_job(task, job, session=session)  # loads model and data
    hook = session.module.register_forward_pre_hook(lambda _, inputs: batches.append(inputs[0]))
    began = time.process_time()
    run_job(task, job, session=session)
    engine_s = time.process_time() - began
    hook.remove()
    by_tokens = {tuple(tokens.tolist()): (tokens, targets) for tokens, targets in task.data("train")}
    rows = [[by_tokens[tuple(np.trim_zeros(row.numpy(), "b").tolist())] for row in b["input_ids"]] for b in batches]
    model = session.module.train()
    began = time.process_time()
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=recipe.train.lr)
    for inputs, targets in map(task.collate, rows):
        optimizer.zero_grad()
        (task.loss(model(inputs), targets) / task.count(targets)).backward()
        optimizer.step()
    bare_s = time.process_time() - began
    print(f"{len(rows)} batches: engine {engine_s:.1f} s, bare loop {bare_s:.1f} s, ratio {engine_s / bare_s:.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("files", nargs="+", type=Path)
    parser.add_argument("--to", type=Path, required=True, help="folder for the losses")
    parser.add_argument("--federated", type=Path, help="the model of a real run; by default it is simulated")
    parser.add_argument("--person", default="", help="the task's option of this name")
    parser.add_argument("--cost", action="store_true", help="only compare a round with a bare loop")
    args, recipe = parser.parse_args(), load_recipe(RECIPE)
    recipe = recipe.model_copy(update={"task_options": recipe.task_options | {"person": args.person}})
    args.to.mkdir(exist_ok=True)
    if args.cost:
        return cost(args.files[0], recipe, args.to)
    names = [*(file.stem for file in args.files), "federated", "pooled"]
    for name in (name for name in names if not (args.to / f"{name}.npy").exists()):
        with TemporaryDirectory() as folder:
            version = (name == "federated" and args.federated) or trained(name, args.files, recipe, Path(folder))
            np.save(args.to / f"{name}.npy", losses(version, args.files, recipe))
    results = {name: np.load(args.to / f"{name}.npy") for name in names}
    count = len(results["federated"])
    draws = np.vstack([np.arange(count), np.random.default_rng(0).integers(count, size=(2000, count))])
    means = {name: rows[draws, 0].sum(1) / rows[draws, 1].sum(1) for name, rows in results.items()}
    print(f"{count} test conversations; loss, and its difference from the federated model, with 95 % intervals")
    for name, mean in means.items():
        both = (mean, mean - means["federated"])
        print(name, *("{:.3f} ({:.3f} to {:.3f})".format(v[0], *np.percentile(v[1:], (2.5, 97.5))) for v in both))


if __name__ == "__main__":
    main()
