"""Tasks that record the rows that they train on, and a site that runs their rounds as an agent does."""

import itertools
import random
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import IterableDataset, TensorDataset, default_collate

from murmur.engine.model.files import initial_model
from murmur.engine.session import Session
from murmur.engine.task.job import Job
from murmur.engine.task.local_state import LocalState
from murmur.engine.training.loop import run_job
from murmur.engine.training.rank_training import RankTrainingStep
from murmur.protocol.recipes.training import Train


def example(row: int) -> tuple[Tensor, Tensor]:
    """An example whose target is its row number."""
    return torch.tensor([row / 100, 1.0]), torch.tensor([float(row)])


def table(rows: int) -> TensorDataset:
    return TensorDataset(*default_collate([example(row) for row in range(rows)]))


class Numbered:
    criterion = nn.MSELoss()

    def __init__(self, train: Any = None, test: Any = None, **members: Any) -> None:
        self.splits = {"train": train, "test": test}
        vars(self).update(members)

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(2, 4), nn.Dropout(0.5), nn.Linear(4, 1))

    def data(self, split: str) -> Any:
        return self.splits.get(split)


class Counting(IterableDataset):
    """The rows from 0 on; without a length, it is endless."""

    def __init__(self, length: int | None = None) -> None:
        self.length = length
        self.rows_read = 0
        self.readings: list[int] = []

    def set_epoch(self, number: int) -> None:
        self.readings.append(number)

    def __iter__(self):
        for row in itertools.islice(itertools.count(), self.length):
            self.rows_read += 1
            yield example(row)


class Shuffled(Counting):
    """Shuffles and adds noise with all three global generators."""

    def __iter__(self):
        for row in torch.randperm(self.length).tolist():
            inputs, target = example(row)
            yield inputs + random.random() + np.random.rand(), target


class SharedCursor(Counting):
    """Keeps its place in the object, so that a second iterator moves the first."""

    def __iter__(self):
        self.row = 0
        while self.row < self.length:
            self.row += 1
            yield example(self.row - 1)


class Resumable(Counting):
    """Continues at each `iter()` until it has ended, like the example in torchdata's manual. Its inputs have noise."""

    row = 0

    def __iter__(self):
        while self.row < self.length:
            self.row += 1
            self.rows_read += 1
            inputs, target = example(self.row - 1)
            yield inputs + torch.rand(()), target
        self.row = 0

    def state_dict(self) -> dict[str, int]:
        return {"row": self.row}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.row = state["row"]


def streamed(stream: IterableDataset, examples: int, **members: Any) -> Numbered:
    return Numbered(stream, examples=lambda split: examples, **members)


class ShuffledStream(Numbered):
    """For trainers, which create their task by name. It has no dropout, which would differ between ranks."""

    def __init__(self) -> None:
        super().__init__(Shuffled(23), examples=lambda split: 23)

    def model(self) -> nn.Module:
        return nn.Linear(2, 1)


class Site:
    """Runs rounds with the engine's loop, and keeps the local state between them."""

    def __init__(self, folder: Path, task: Any, **train: Any) -> None:
        self.state = LocalState(folder / "states")
        self.restart(task)
        initial_model(task, 7, folder / "model")
        self.first_job = Job(
            id="job",
            kind="train",
            model=folder / "model",
            update=folder / "update",
            train=Train(**{"lr": 1e-4} | train),
            mu=0.0,
            metrics=("loss",),
            seed=3,
            round=1,
            client="north",
        )

    def restart(self, task: Any) -> None:
        self.task = task
        self.session = Session()

    def job(self, round: int, **changes: Any) -> Job:
        return replace(self.first_job, round=round, own=self.state.before("run", round), **changes)

    def keep_state(self, job: Job) -> None:
        if job.own_after.exists():
            self.state.adopt("run", job.round, job.own_after)

    def train(self, round: int, stop: Any = None, **changes: Any) -> list[list[int]]:
        """Run a round, and return the rows of each of its steps."""
        batches: list[list[int]] = []
        take_step = RankTrainingStep.__call__

        def recording(step: Any, pieces: Any) -> Any:
            batches.append([int(row) for piece in pieces for row in piece.target])
            return take_step(step, pieces)

        job = self.job(round, **changes)
        with patch.object(RankTrainingStep, "__call__", recording):
            self.result = run_job(self.task, job, session=self.session, stop=stop)
        self.keep_state(job)
        return batches

    @property
    def update(self) -> bytes:
        return self.first_job.update.read_bytes()
