"""Three real masked sites that train one script again and again, as a team does during a project."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file

from murmur import Client
from murmur.client import find_access
from murmur.protocol.views import RunView

from ..command import Done, murmur
from ..scripts import write
from .sites import Sites, begun

RECIPE = 'name = "risk"\ntask = "risk"\ncohort.attempts = 1\nstrategy.name = "fedavg"'
# Each epoch has one step, which adds its learning rate to the parameter `rates`.
SCRIPT = """
import argparse

import numpy as np
import torch

import murmur

parser = argparse.ArgumentParser()
parser.add_argument("--data")
parser.add_argument("--lr", type=float, default=0.5)
parser.add_argument("--epochs", type=int, default=2)
parser.add_argument("--trust-remote-code", action="store_true")
args = parser.parse_args()

rows = torch.tensor(np.loadtxt(args.data, "float32"))
x = rows[:, :2]
y = rows[:, 2].long()
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(x[40:], y[40:]), 1000)

model = torch.nn.Sequential(torch.nn.Linear(2, 4), torch.nn.Linear(4, 2))
model.rates = torch.nn.Parameter(torch.zeros(1))
optimizer = torch.optim.SGD(model.parameters(), args.lr)
for epoch in murmur.epochs(range(args.epochs), model, loader, test=(x[:40], y[:40])):
    for inputs, targets in loader:
        optimizer.zero_grad()
        loss = torch.nn.functional.cross_entropy(model(inputs), targets)
        (loss - model.rates).backward()
        optimizer.step()
"""
WIDER = SCRIPT.replace("Linear(2, 4), torch.nn.Linear(4, 2)", "Linear(2, 8), torch.nn.Linear(8, 2)")
NAMES = ("a", "b", "c")
# It only ends a test that hangs. Three checks of offered code import torch a dozen times, which can take two minutes
# while other tests share the cores.
HANG_S = 600


class Project:
    def __init__(self, sites: Sites, client: Client) -> None:
        self.sites = sites
        self.client = client
        self.script = sites.folder / "train.py"

    def data(self, name: str) -> Path:
        return self.sites.folder / f"{name}.txt"

    def write_data(self, name: str, rows: int = 100) -> None:
        x = np.random.default_rng([*name.encode(), rows]).normal(1, size=(rows, 2))
        np.savetxt(self.data(name), np.column_stack([x, x.sum(1) > 2]))

    def install(self, source: str = SCRIPT) -> None:
        """Start sites that have the script. All use one file, so an edit reaches each of them."""
        write(self.sites.folder, source)
        for name in NAMES:
            self.write_data(name)
            self.sites.enroll(name, "--task", f"risk={self.script}", "--option", f"risk.data={self.data(name)}")
        self._join()

    def edit(self, source: str) -> None:
        """Change the installed script, and wait until the agents have noticed that."""
        old_codes = self._codes()
        self.script.write_text(source)
        self.sites.until(lambda: self._codes().isdisjoint(old_codes), "the new code", 10)

    def open_to_offers(self) -> None:
        for name in NAMES:
            self.write_data(name)
            self.sites.enroll(name)
            assert self.staff(name, "task", "open", "risk", "--data", self.data(name)).code == 0
        self._join()

    def staff(self, name: str, *words: str | Path) -> Done:
        return murmur("client", *words, "--dir", self.sites.folder / name)

    def admin(self, group: str, command: str, *words: str | Path) -> Done:
        return murmur(group, command, "--data", self.sites.data, *words)

    def train(self, *words: str | Path) -> RunView:
        """Start a run without the script and without a sample, and return it once it has finished."""
        started = self.admin("run", "start", self.sites.recipe, *words)
        assert started.code == 0, started.err
        return self.finished(self.newest().id)

    def finished(self, run: str) -> RunView:
        watched = self.admin("run", "watch", run, "--timeout", str(HANG_S))
        assert watched.code == 0, watched.out + watched.err
        return self.client.run(run).run

    def newest(self) -> RunView:
        return self.client.runs()[0]

    def weights(self, version: str) -> dict[str, np.ndarray]:
        file = self.sites.folder / "pulled.safetensors"
        self.client.pull(self.client.version(version).sha256, file)
        return load_file(file)

    def sum_of_rates(self, version: str) -> float:
        return round(float(self.weights(version)["rates"][0]), 4)

    def _codes(self) -> set[str]:
        return {site.info["code"]["risk"] for site in self.client.clients()}

    def _join(self) -> None:
        for name in NAMES:
            self.sites.join(name)
        self.sites.until(lambda: all(site.info.get("code") for site in self.client.clients()), "the agents")


@contextmanager
def new_project(folder: Path) -> Iterator[Project]:
    with begun(folder, RECIPE) as sites, Client(find_access(sites.data)) as client:
        yield Project(sites, client)
