"""Data sets defined in a task's file and read by loader processes."""

import multiprocessing
from collections.abc import Iterator
from pathlib import Path

import pytest

from murmur.clients.trainer.trainer import Trainer
from murmur.engine.model.files import initial_model
from murmur.engine.task.job import Job
from murmur.engine.task.task import load_task
from murmur.engine.training.loop import run_job
from murmur.protocol.recipes.training import Train

pytestmark = pytest.mark.slow

FILE = Path(__file__).parents[1] / "loader_tasks.py"
TASKS = pytest.mark.parametrize("name", ["Workers", "OwnLoader"])


def job_of(name: str, folder: Path) -> Job:
    initial_model(load_task(f"{FILE}:{name}", {}), 7, folder / "model")
    train = Train(lr=0.1, batch_size=4)
    values = {"id": "job", "kind": "train", "mu": 0.0, "metrics": ("loss",), "seed": 3, "round": 1, "client": "north"}
    return Job(model=folder / "model", update=folder / "update", train=train, **values)


@pytest.fixture
def forkserver() -> Iterator[None]:
    """The default of Python 3.14 on Linux."""
    before = multiprocessing.get_start_method(allow_none=True)
    multiprocessing.set_start_method("forkserver", force=True)
    yield
    assert multiprocessing.get_start_method() == "forkserver"
    multiprocessing.set_start_method(before, force=True)


@pytest.mark.release
@TASKS
@pytest.mark.usefixtures("forkserver")
def test_a_simulation_reads_them(name: str, tmp_path: Path):
    assert run_job(load_task(f"{FILE}:{name}", {}), job_of(name, tmp_path)).examples == 8


@pytest.mark.matrix(at_most=1)
@TASKS
def test_an_agents_trainer_reads_them(name: str, tmp_path: Path):
    job = job_of(name, tmp_path)
    with Trainer(f"{FILE}:{name}", {}, processes=1, workdir=tmp_path) as trainer:
        assert trainer.run(job).examples == 8
