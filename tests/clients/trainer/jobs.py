"""A job for ranks on several machines, and its comparison with one process."""

from pathlib import Path

from safetensors.torch import load_file

from murmur.engine.model.files import initial_model
from murmur.engine.task.job import Job
from murmur.engine.task.task import load_task
from murmur.engine.training.loop import run_job
from murmur.protocol.recipes.training import Train

TASKS = Path(__file__).parents[2] / "engine" / "sample_tasks.py"
ROWS = f"{TASKS}:Rows"


def make_job(folder: Path, reference=ROWS, options=None, first=None, **settings) -> Job:
    model = folder / "model"
    initial_model(load_task(reference, (options or {}) | (first or {})), 7, model)
    train = Train(batch_size=16, epochs=2, lr=0.1) if reference == ROWS else Train(lr=0.01, epochs=1)
    values = {"train": train, "metrics": ("loss",), "mu": 0.0, "seed": 3, "round": 5, "client": "north"}
    return Job(id="job", kind="train", model=model, update=folder / "update", **(values | settings))


def apart(job, reference=ROWS) -> float:
    """The difference between the update and that of one process, and the latter."""
    ours = load_file(job.update)
    run_job(load_task(reference, {}), job)
    alone = load_file(job.update)
    assert max(float(t.abs().max()) for t in alone.values()) > 0.01
    return max(float((ours[name] - alone[name]).abs().max()) for name in alone)
