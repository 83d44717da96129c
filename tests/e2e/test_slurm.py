"""Real processes: one of three masked sites gets two ranks from Slurm."""

from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from .. import slurm
from ..command import murmur
from ..waiting import wait_until
from .sites import NAMES, Sites, begun

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not slurm.is_available(), reason="needs Slurm and root"),
]
RECIPE = """
name = "t"
task = "t"
rounds = 1
metrics = ["loss"]
train = {batch_size = 4, epochs = 10, lr = 0.01}
cohort = {attempts = 1}
"""
# With a file `steps`, the task notes each step there. While the file `gate` exists, it waits at its 30th step.
TASK = """
import os
import time
from pathlib import Path

import torch


class Task:
    def __init__(self, seed=0, folder=""):
        self.seed, self.folder = seed, folder and Path(folder)

    def model(self):
        return torch.nn.Linear(3, 1)

    def data(self, split):
        x = torch.randn(16, 3, generator=torch.Generator().manual_seed(self.seed))
        return torch.utils.data.TensorDataset(x, x.sum(1, keepdim=True))

    def loss(self, output, target):
        is_training = torch.is_grad_enabled() and os.environ.get("RANK") == "0"
        if self.folder and is_training and (self.folder / "steps").exists():
            with (self.folder / "steps").open("a") as steps:
                steps.write(".")
            time.sleep(0.1)
            while (self.folder / "gate").exists() and (self.folder / "steps").stat().st_size == 30:
                time.sleep(0.1)
        return torch.nn.functional.mse_loss(output, target, reduction="sum")
"""
CLUSTER_SITE = NAMES[0]
WITH_SLURM = 'checkpoint_s = 0.5\ntrainer = {launcher = ["srun", "--ntasks=2"]}\n'


@pytest.fixture(scope="module")
def cluster():
    with slurm.cluster() as started:
        yield started


def join(sites: Sites, settings: str) -> str:
    """Start the agents, the first one with these lines in client.toml. Return the task's reference."""
    task = sites.folder / "task.py"
    task.write_text(TASK)
    for seed, name in enumerate(NAMES):
        options = ["--option", f"t.seed={seed}"]
        if name == CLUSTER_SITE:
            options += ["--option", f"t.folder={sites.folder}"]
        file = sites.enroll(name, "--task", f"t={task}:Task", *options) / "client.toml"
        if name == CLUSTER_SITE:
            file.write_text(settings + file.read_text())
        sites.join(name)
    return f"{task}:Task"


def final_model(sites: Sites, run: str) -> np.ndarray:
    assert not murmur("run", "watch", run, "--data", sites.data).code
    murmur("model", "pull", run, "--out", sites.folder / "model", "--data", sites.data)
    return np.concatenate([tensor.ravel() for tensor in load_file(sites.folder / "model").values()])


def waits(sites: Sites, run: str) -> list[tuple[str, str]]:
    return [(wait["client"], wait["reason_data"]["code"]) for wait in sites.told("run", "show", run)["waits"]]


@pytest.fixture
def sites(tmp_path: Path, cluster: slurm.Slurm) -> Iterator[Sites]:
    """A coordinator whose first site will use the cluster. Jobs wait in its queue until a test releases them."""
    (tmp_path / "launched").mkdir()
    cluster.hold_jobs(True)
    with begun(tmp_path / "launched", RECIPE, {CLUSTER_SITE: cluster.variables}) as started:
        yield started
    wait_until(lambda: not cluster.jobs(), 10, "an empty queue for the next test")


@pytest.fixture
def model_without_slurm(tmp_path: Path) -> np.ndarray:
    (tmp_path / "forked").mkdir()
    with begun(tmp_path / "forked", RECIPE) as sites:
        return final_model(sites, sites.run(join(sites, "processes = 2\n"))["run"]["id"])


@pytest.mark.release
def test_a_queue_and_scancel_do_not_change_the_model(
    model_without_slurm: np.ndarray, sites: Sites, cluster: slurm.Slurm
):
    steps = sites.folder / "steps"
    steps.touch()
    (sites.folder / "gate").touch()
    task = join(sites, WITH_SLURM)
    assert not cluster.jobs()

    run = sites.run(task)["run"]["id"]
    sites.until(lambda: waits(sites, run) == [(CLUSTER_SITE, "queued")], "the queue")
    assert "waiting for its cluster since" in murmur("run", "show", run, "--data", sites.data).out
    cluster.hold_jobs(False)
    sites.until(lambda: steps.stat().st_size == 30, "the 30th of 40 steps")
    cluster.run("scancel", *cluster.jobs())
    sites.until(lambda: steps.stat().st_size > 30, "the next job")

    assert np.abs(final_model(sites, run) - model_without_slurm).max() < 1e-6
    trials = 2 * 5  # the checks of each job call the loss too
    repeated = 5 + 3 + 1  # between two checkpoints, until both ranks agree, and the interrupted step
    assert 40 < steps.stat().st_size - trials <= 40 + repeated
    sites.until(lambda: not cluster.jobs(), "the end of the last job", 10)


@pytest.mark.release
def test_a_waiting_job_ends_when_the_site_stops_and_returns_when_it_resumes(sites: Sites, cluster: slurm.Slurm):
    sites.run(join(sites, WITH_SLURM))
    sites.until(cluster.jobs, "a job")

    murmur("client", "stop", "--dir", sites.folder / CLUSTER_SITE)
    sites.until(lambda: not cluster.jobs(), "the end after a stop", 10)
    murmur("client", "resume", "--dir", sites.folder / CLUSTER_SITE)
    sites.until(cluster.jobs, "another job")


@pytest.mark.release
def test_a_waiting_job_ends_when_its_agent_is_killed(sites: Sites, cluster: slurm.Slurm):
    sites.run(join(sites, WITH_SLURM))
    sites.until(cluster.jobs, "a job")

    sites.kill(CLUSTER_SITE)
    sites.until(lambda: not cluster.jobs(), "the end after a kill", 10)
