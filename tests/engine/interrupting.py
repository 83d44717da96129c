"""Interrupting a training and resuming it."""

from pathlib import Path

import pytest

from murmur.engine.task.job import Cancelled
from murmur.engine.training.loop import run_job

ALWAYS = 1e-9  # seconds between two checkpoints: at every step, unless the disk is busy


ONE, TWO = "0" * 64, "1" * 64


def stops(after: int):
    """A stop function that returns True at its call number `after` (from 0)."""
    asked = iter(range(10_000))
    return lambda: next(asked) == after


def interrupted(task, job, after):
    with pytest.raises(Cancelled):
        run_job(task, job, stop=stops(after))


def resumed(task, job):
    """Run the job again; returns its result and the number of its first batch."""
    told = []
    return run_job(task, job, report=told.append), told[0].step


def files(folder: Path) -> list[Path]:
    return sorted(folder.glob("*.safetensors"))
