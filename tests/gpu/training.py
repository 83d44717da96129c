"""Runs one job of a task on a device, and watches what it does there."""

import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
import torch

from murmur.engine.compute.ranks import Ranks
from murmur.engine.model.files import initial_model, map_tensors
from murmur.engine.session import Session
from murmur.engine.task.job import Job
from murmur.engine.training.loop import run_job
from murmur.protocol.recipes.training import Train
from murmur.protocol.tensors import read_layout

GPU = "cuda:0"


@dataclass(frozen=True)
class Trained:
    """A job's update as one vector, and the mean of each metric."""

    update: torch.Tensor
    metrics: dict[str, float]

    def distance(self, reference: Trained) -> float:
        """Return the difference of the updates, relative to the size of the reference's."""
        return float((self.update - reference.update).norm() / reference.update.norm())


def make_job(task: Any, folder: Path, *, mu: float = 0.0, **settings: Any) -> Job:
    """Return a job that trains a new model of the task with these settings of [train]."""
    initial_model(task, 0, folder / "model")
    return Job(
        id="job",
        kind="train",
        model=folder / "model",
        update=folder / "update",
        train=Train(**({"batch_size": 8, "lr": 0.1} | settings)),
        mu=mu,
        metrics=("loss", "score"),
        seed=0,
        round=1,
        client="north",
    )


def read_update(job: Job) -> torch.Tensor:
    tensors = map_tensors(job.update, read_layout(job.update))
    return torch.cat([tensor.flatten().double() for tensor in tensors.values()])


def train(task: Any, device: str | Session = GPU, **settings: Any) -> Trained:
    """Train for one round on a device. A session that has trained before does not repeat its checks."""
    session = Session(Ranks.alone(device)) if isinstance(device, str) else device
    with TemporaryDirectory() as folder:
        job = make_job(task, Path(folder), **settings)
        result = run_job(task, job, session=session)
        assert next(session.module.parameters()).device == session.ranks.device
        return Trained(read_update(job), {name: total / count for name, (total, count) in result.metrics.items()})


def assert_alike(actual: Trained, expected: Trained, within: float = 1e-4) -> None:
    assert actual.distance(expected) <= within
    assert actual.metrics == pytest.approx(expected.metrics, rel=within)


@contextmanager
def counting_waits() -> Iterator[list[str]]:
    """Yield a list that afterwards has the place of each call that waited for the GPU."""
    places: list[str] = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        torch.cuda.set_sync_debug_mode("warn")
        try:
            yield places
        finally:
            torch.cuda.set_sync_debug_mode("default")
    waits = [warning for warning in caught if "called a synchronizing" in str(warning.message)]
    places += [f"{warning.filename}:{warning.lineno}" for warning in waits]


@contextmanager
def memory_limit(free_bytes: float) -> Iterator[None]:
    """Let the block allocate this many bytes on the GPU, besides those that are in use."""
    torch.cuda.empty_cache()
    total_bytes = torch.cuda.get_device_properties(0).total_memory
    torch.cuda.set_per_process_memory_fraction((torch.cuda.memory_allocated() + free_bytes) / total_bytes)
    try:
        yield
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0)
