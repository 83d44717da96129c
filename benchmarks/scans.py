"""Divides public scans among three sites, and compares training alone, federated and pooled on them.

python -m benchmarks.scans hippocampus SITES --split Task04_Hippocampus
python -m benchmarks.scans xray SITES --split pneumoniamnist.npz
python -m benchmarks.scans xray SITES --compare examples/xray/recipe.toml
python -m benchmarks.scans xray SITES --cost examples/xray/recipe.toml
"""

from __future__ import annotations

import argparse
import json
import shutil
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image
from torch.utils.data import DataLoader

from murmur.clients.engine.loop import run_job
from murmur.clients.engine.session import Session
from murmur.clients.engine.state import initial_model
from murmur.clients.job import Job
from murmur.clients.task import load_task
from murmur.commands.model.evaluate import print_section
from murmur.protocol.evaluation.comparison import FEDERATED, Baselines
from murmur.protocol.recipe import Recipe, load_recipe
from murmur.simulation import simulate
from murmur.simulation.baselines import predict_at_clients, train_baselines
from murmur.simulation.federation import Federation
from murmur.web.paper.comparison import baselines_section

SITES = ("north", "south", "west")
SHARES = {"normal": (0.65, 0.3, 0.05), "pneumonia": (0.1, 0.3, 0.6)}  # of each class, by site


def split_hippocampus(source: Path, sites: Path) -> None:
    """The first 120 cases, in blocks, because neighboring files may be one person's."""
    about = {"channel_names": {"0": "MRI"}, "labels": {"background": 0, "anterior": 1, "posterior": 2}}
    for kind in ("images", "labels"):
        for at, file in enumerate(sorted(source.glob(f"{kind}*/hippocampus_*.nii.gz"))[:120]):
            (folder := sites / SITES[at // 40] / f"{kind}{'Tr' if at % 40 < 30 else 'Ts'}").mkdir(
                parents=True, exist_ok=True
            )
            shutil.copyfile(file, folder / file.name)
            (folder.parent / "dataset.json").write_text(json.dumps(about))


def split_xray(source: Path, sites: Path) -> None:
    """MedMNIST's training and test images as PNG files, without repeated ones."""
    arrays, rng, seen = np.load(source), np.random.default_rng(0), set[bytes]()
    for split in ("train", "test"):
        for at, (pixels, label) in enumerate(zip(arrays[f"{split}_images"], arrays[f"{split}_labels"], strict=True)):
            name = [*SHARES][label.item()]
            if pixels.tobytes() not in seen:
                seen.add(pixels.tobytes())
                (folder := sites / rng.choice(SITES, p=SHARES[name]) / split / name).mkdir(parents=True, exist_ok=True)
                Image.fromarray(pixels).save(folder / f"{at}.png")


def task_of(recipe: Recipe, folder: Path) -> Any:
    return load_task(recipe.task, {"folder": str(folder)}, recipe.task_options)


def compare(recipe: Recipe, sites: Path, model: Path | None) -> None:
    """model: of a real run with this recipe; otherwise a masked run is simulated."""
    tasks = Federation({site: task_of(recipe, sites / site) for site in SITES})
    settings = recipe.model_copy(update={"task_options": {}})  # the tasks have them
    if model:
        models, matrix, notes = train_baselines(tasks, settings)
        baselines = Baselines.of(models | {FEDERATED: predict_at_clients(tasks, settings, model)}, matrix, notes)
    else:
        baselines = simulate(tasks, settings, secure=True, baselines=True, progress=False).baselines
    assert baselines is not None
    print_section(baselines_section(baselines))
    print(baselines.overall.model_dump_json(include={"metrics", "differences"}))


def cost(recipe: Recipe, sites: Path) -> None:
    """CPU seconds of a site's round, with its test, and of a plain loop that does the same; the best of five."""
    task, session, train = task_of(recipe, sites / SITES[0]), Session(), recipe.train
    model, data = task.model(), {split: task.data(split) for split in ("train", "test")}
    loss, collate = getattr(task, "criterion", None) or task.loss, getattr(task, "collate", None)

    def bare() -> None:
        with torch.no_grad():
            for x, y in DataLoader(
                data["test"], 1 if recipe.task == "volumes" else train.batch_size, collate_fn=collate
            ):
                loss(output := model.eval()(x), y)
                task.metrics(output, y)
        optimizer = getattr(torch.optim, train.optimizer)(model.train().parameters(), lr=train.lr)
        for _ in range(train.epochs):
            for x, y in DataLoader(data["train"], train.batch_size, shuffle=True, collate_fn=collate):
                optimizer.zero_grad()
                loss(model(x), y).backward()
                optimizer.step()

    with tempfile.TemporaryDirectory() as folder:
        initial_model(task, 0, first := Path(folder, "first"))
        job = Job(id="", kind="train", model=first, update=Path(folder, "update"), train=train, mu=0.0,
                  metrics=recipe.metrics, seed=0, round=1, rounds=5, client="a")  # fmt: skip
        seconds: dict[str, list[float]] = {"bare": [], "round": []}
        for n in range(5):
            for name, times in seconds.items():
                started = time.process_time()
                bare() if name == "bare" else run_job(task, replace(job, id=str(n), round=n + 1), session=session)
                times.append(round(time.process_time() - started, 3))
    print(seconds, f"ratio {min(seconds['round']) / min(seconds['bare']):.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("example", choices=("hippocampus", "xray"))
    parser.add_argument("sites", type=Path, help="folder with a folder for each site")
    parser.add_argument("--split", type=Path, help="the public data, to write into the sites' folders")
    parser.add_argument("--compare", type=Path, help="a recipe, to train alone, federated and pooled")
    parser.add_argument("--model", type=Path, help="for --compare: the model of a real run")
    parser.add_argument("--cost", type=Path, help="a recipe, to time a round and a plain loop")
    options = parser.parse_args()
    if options.split:
        (split_xray if options.example == "xray" else split_hippocampus)(options.split, options.sites)
    if options.compare:
        compare(load_recipe(options.compare), options.sites, options.model)
    if options.cost:
        cost(load_recipe(options.cost), options.sites)


if __name__ == "__main__":
    main()
