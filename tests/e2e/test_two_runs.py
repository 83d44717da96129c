"""A script's run gives the same model whatever else real agents do, and its script ends with it."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from murmur import Client
from murmur.client import find_access
from murmur.protocol.reasons import Why

from ..command import murmur
from ..scripts import write
from .sites import Sites, begun

pytestmark = pytest.mark.release

RECIPE = 'name = "script"\ntask = "script"\nstrategy.name = "fedavg"'
# A restart would lose the new loss. While the file "gate" exists, site a stands in the last but one epoch.
SCRIPT = """
import os, sys, time, torch, murmur
from torch.utils.data import DataLoader, TensorDataset

data = sys.argv[-1]
with open(data + ".starts", "a") as file:
    print(os.getpid(), file=file)
x = torch.randn(60, 2, generator=torch.Generator().manual_seed(ord(data[-1])))
y = (x[:, 0] > 0).long()
train, test = (DataLoader(TensorDataset(x[rows], y[rows]), 10) for rows in (slice(40), slice(40, 60)))
model = torch.nn.Linear(2, 2)
optimizer = torch.optim.Adam(model.parameters(), 0.1)
criterion = torch.nn.CrossEntropyLoss()
for epoch in murmur.epochs(range(5), model, train, test=test):
    if epoch == 1:
        criterion = torch.nn.CrossEntropyLoss(torch.tensor([1.0, 10.0]))
    for inputs, targets in train:
        optimizer.zero_grad()
        criterion(model(inputs), targets).backward()
        optimizer.step()
        while epoch == 3 and os.path.exists(data + ".gate"):
            time.sleep(0.05)
"""


class Federation:
    def __init__(self, sites: Sites, api: Client) -> None:
        self.sites = sites
        self.api = api
        self.gate = sites.folder / "data_a.gate"
        script = write(sites.folder, SCRIPT)
        for name in "abc":
            data = write(sites.folder, "", f"data_{name}")
            sites.enroll(name, "--task", f"script={script}", "--option", f"script.data={data}")
            sites.join(name)
        sites.until(lambda: all(site.info.get("code") for site in api.clients()), "the agents")

    def command(self, *words: str) -> str:
        done = murmur(*words, "--data", self.sites.data)
        assert done.code == 0, done.out + done.err
        return " ".join(done.out.split())

    def start(self, seed: int) -> str:
        return self.sites.told("run", "start", self.sites.recipe, "--set", f"seed={seed}")["id"]

    def start_and_hold(self, seed: int) -> str:
        """Start a run, and return when site a stands in round 4."""
        self.gate.touch()
        run = self.start(seed)
        self.sites.until(lambda: self.api.run(run).run.round == 3, "three rounds")
        self.sites.until(lambda: "CPU, last step" in self.command("run", "show", run), "the first step of round 4")
        return run

    def model_of(self, run: str) -> str:
        self.command("run", "watch", run, "--timeout", "200")
        return self.api.version(f"{run}@5").sha256

    def living_scripts(self) -> list[str]:
        pids = [pid for file in self.sites.folder.glob("*.starts") for pid in file.read_text().split()]
        return [pid for pid in pids if Path("/proc", pid, "cwd").exists()]


@pytest.fixture
def federation(tmp_path: Path) -> Iterator[Federation]:
    with begun(tmp_path, RECIPE) as sites, Client(find_access(sites.data)) as api:
        yield Federation(sites, api)


def test_a_second_run_and_an_evaluation_do_not_change_a_model(federation: Federation):
    alone = federation.start(seed=5)
    expected = federation.model_of(alone)

    run = federation.start_and_hold(seed=5)
    later = federation.start(seed=6)
    federation.sites.until(lambda: federation.api.run(later).current.why == Why.RUN_AHEAD(run=run), "the wait")
    assert f"run {run} is using the same sites" in federation.command("run", "show", later)

    # During the pause, the later run and an evaluation get processes of their own.
    federation.command("run", "pause", run)
    federation.gate.unlink()
    assert "Accuracy" in federation.command("model", "evaluate", f"{alone}@5")
    federation.model_of(later)
    assert "finished" in federation.command("run", "resume", run, "--watch")
    assert federation.model_of(run) == expected


def test_the_script_of_a_stopped_run_ends(federation: Federation):
    run = federation.start_and_hold(seed=5)
    assert len(federation.living_scripts()) == 3
    federation.command("run", "stop", run)
    federation.sites.until(lambda: not federation.living_scripts(), "the end of the scripts")
