"""A script gets its run's arguments, and continues with those that have changed since its last round."""

from pathlib import Path

import pytest
from safetensors.torch import load_file

from murmur import Script, simulate
from murmur.engine.model.files import initial_model
from murmur.engine.session import Session
from murmur.engine.task.job import Job
from murmur.engine.training.loop import run_job
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.recipes.training import Train
from tests.scripts import write

WITH_RATE = parse_recipe({"name": "t", "task": "t", "args": {"lr": 2}})
# Each epoch adds its learning rate to the weight, and halves that rate.
SCRIPT = """
import argparse, torch, murmur

parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float, default=1.0)
args = parser.parse_args()

model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), args.lr)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
for epoch in murmur.epochs(range(2), model, 10):
    optimizer.zero_grad()
    (-model.weight.sum()).backward()
    optimizer.step()
    scheduler.step()
"""


def test_the_runs_argument_replaces_the_sites(tmp_path: Path):
    history = simulate({"a": Script(write(tmp_path, SCRIPT), lr=4)}, WITH_RATE)
    assert history.state_dict()["weight"].item() == 3


def test_an_argument_that_the_script_does_not_read_fails_the_run(tmp_path: Path):
    script = Script(write(tmp_path, SCRIPT.replace("parse_args()", "parse_args([])")))
    with pytest.raises(OperatorError, match=r"has not read args\.lr = 2"):
        simulate({"a": script}, WITH_RATE)


def test_a_changed_rate_applies_at_the_schedules_position(tmp_path: Path):
    def update(round: int, lr: float) -> float:
        script = Script(write(tmp_path, SCRIPT), lr=lr)
        if round == 1:
            initial_model(script, 0, tmp_path / "model")
        own = tmp_path / "state" if round > 1 else None
        paths = {"model": tmp_path / "model", "update": tmp_path / "update", "own": own}
        job = Job(
            id="", kind="train", run="r", round=round, client="a", train=Train(), mu=0, metrics=(), seed=0, **paths
        )
        run_job(script, job, session=Session())
        job.own_after.replace(tmp_path / "state")
        script.close()
        return load_file(job.update)["weight"].item()

    assert [update(1, lr=1), update(2, lr=8)] == [1, 4]
