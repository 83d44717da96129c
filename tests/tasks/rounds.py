"""Rounds of the built-in tasks on tiny models, in this process or in a trainer's ranks."""

from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import torch
from safetensors.torch import load_file

from murmur.engine.compute.ranks import Ranks
from murmur.engine.model.files import initial_model
from murmur.engine.session import Session
from murmur.engine.task.job import Job, Result
from murmur.engine.task.task import load_task
from murmur.engine.training.loop import run_job
from murmur.protocol.recipes.training import Train

from .scans import PLAN, images, save, scan, tiny_base, volumes, write_table
from .tiny_text import CLASSES, make_base, site_options


class Site(NamedTuple):
    """A built-in task with its options, and the job of its first round."""

    task: str
    options: dict[str, Any]
    job: Job

    def load(self) -> Any:
        return load_task(self.task, self.options)

    def job_with(self, **train: Any) -> Job:
        return replace(self.job, train=self.job.train.model_copy(update=train))

    def train(self, device: str, **train: Any) -> Outcome:
        """Run the round in this process."""
        return outcome_of(run_job(self.load(), self.job_with(**train), session=Session(Ranks.alone(device))))


class Outcome(NamedTuple):
    """A round's update as one vector, and a loss: by default that of the incoming model on the test data."""

    update: torch.Tensor
    loss: float

    def error(self, expected: Outcome) -> float:
        """The larger of the relative differences in update and loss."""
        update_error = float((self.update - expected.update).norm() / expected.update.norm())
        return max(update_error, abs(self.loss / expected.loss - 1))


def outcome_of(result: Result, metric: str = "loss") -> Outcome:
    tensors = [tensor.flatten() for _, tensor in sorted(load_file(result.update).items())]
    total, count = result.metrics[metric]
    return Outcome(torch.cat(tensors), total / count)


def _with_outcome(options: dict[str, Any], outcome: str, folder: Path) -> dict[str, Any]:
    rows = []
    for n in range(10):
        text = {"text": f"{n} " * (n + 1)}
        row = text if "file" in options else {"file": save(scan(n)[0][..., : 2 + n % 3], folder / f"{n}.nii")}
        row |= {"hot": n % 2, "wet": ("", 0, 1)[n % 3]} if outcome == "findings" else {"label": 9 * n}
        rows.append(row | {"split": "test" if n < 3 else "train"})

    options = options | {"length": 4} if "file" in options else {**options}
    options |= {"file": write_table(folder / "cases.csv", rows), "outcome": outcome}
    if outcome == "findings":
        return options | {"classes": ["hot", "wet"], "class_weights": [1, 2]}
    return options | {"classes": ["age"], "range": [0, 100]}


def make_site(name: str, folder: Path) -> Site:
    """Write the base and the data for a name such as "chat", "texts-lora" or "images-lora-findings".

    With an outcome, images are scans, and texts have several windows.
    """
    task, _, variant = name.partition("-")
    tune, _, outcome = variant.partition("-")
    folder.mkdir(exist_ok=True)
    if task == "volumes":
        options = PLAN | {"folder": str(volumes(folder / "site")), "class_weights": [2, 1]}
    elif task == "images":
        options = tiny_base(folder) | {"folder": str(images(folder / "site")), "tune": tune}
    else:
        make_base(folder / "tiny", "llama" if task == "chat" else "bert")
        options = site_options(task, folder) | {"bases": str(folder), "base": "tiny", "test_share": 0.3, "length": 12}
    if task == "texts":
        options |= {"classes": CLASSES, "tune": tune}
    if outcome:
        options = _with_outcome(options, outcome, folder)

    initial_model(load_task(task, options), 0, folder / "first.safetensors")
    job = Job(
        id=name,
        kind="train",
        model=folder / "first.safetensors",
        update=folder / "update",
        # In fp16, a squared error may overflow in a later step, which is then skipped.
        train=Train(lr=0.05, batch_size=4, steps=1 if outcome == "number" else 2),
        mu=0.0,
        metrics=("loss",),
        seed=0,
        round=1,
        client="a",
    )
    return Site(task, options, job)
