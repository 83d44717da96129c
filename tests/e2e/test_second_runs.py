"""Real agents, whose data changes by single patients between runs. No second run may reveal one of them."""

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from murmur import Client, load_shared
from murmur.client import find_access
from murmur.protocol.reasons import Why
from murmur.protocol.views import RunView

from ..command import Done, murmur
from .sites import Sites, begun

pytestmark = pytest.mark.slow

TASK = """
import numpy as np, torch, murmur
class Risk:
    criterion = torch.nn.BCEWithLogitsLoss()
    def __init__(self, file): self.file = file
    def model(self): return torch.nn.Linear(2, 1)
    def data(self, split):
        rows = np.loadtxt(self.file, "float32")
        x = rows[:, :2]
        mean = murmur.shared(x.mean(0))
        return torch.utils.data.TensorDataset(torch.tensor(x - mean), torch.tensor(rows[:, 2:]))
"""
RECIPE = 'name = "risk"\ntask = "t"\nrounds = 1\nmetrics = ["loss"]'


class Hospitals:
    def __init__(self, sites: Sites, client: Client) -> None:
        self.sites = sites
        self.client = client
        self.task = sites.folder / "task.py"
        self.task.write_text(TASK)
        self.rows: dict[str, np.ndarray] = {}

    def join(self, names: str, policy: str = "") -> None:
        for name in names:
            self.add_patients(name, 40)
            self.sites.enroll(name, "--task", f"t={self.task}:Risk", "--option", f"t.file={self._file(name)}")
            self.sites.join(name, policy=policy)
        self.sites.until(lambda: sum(site.online for site in self.client.clients()) == len(self.rows), "the sites")

    def add_patients(self, name: str, number: int) -> None:
        self.rows[name] = np.vstack([self.rows.get(name, np.zeros((0, 3))), np.random.rand(number, 3).round(2)])
        np.savetxt(self._file(name), self.rows[name])

    def pooled_mean(self) -> np.ndarray:
        return np.vstack([*self.rows.values()])[:, :2].mean(0)

    def start(self, *options: str) -> Done:
        code = ("--task", f"{self.task}:Risk", "-o", f"file={self._file('a')}")
        return self.run("start", self.sites.recipe, *code, *options)

    def run(self, *words: str | Path) -> Done:
        watch = () if words[0] == "watch" else ("--watch",)
        return murmur("run", *words, *watch, "--timeout", "200", "--data", self.sites.data)

    def newest(self) -> RunView:
        return self.client.runs()[0]

    def shared_mean(self) -> np.ndarray:
        self.client.pull(self.client.version(self.newest().id).sha256, file := self.sites.folder / "model.safetensors")
        return load_shared(file)["mean"]

    def _file(self, name: str) -> Path:
        return self.sites.folder / f"{name}.txt"


@pytest.fixture
def hospitals(tmp_path: Path) -> Iterator[Hospitals]:
    with begun(tmp_path, RECIPE) as sites, Client(find_access(sites.data)) as client:
        yield Hospitals(sites, client)


def test_one_new_patient_changes_no_shared_value_and_no_sum_from_the_same_model(hospitals: Hospitals):
    hospitals.join("abc")
    assert hospitals.start().code == 0
    first = hospitals.newest().id
    first_mean = hospitals.shared_mean()
    assert first_mean == pytest.approx(hospitals.pooled_mean())

    hospitals.add_patients("b", 1)
    renewed = hospitals.start("--renew-shared")
    assert renewed.code == 0 and "would reveal the few rows that have changed at b" in renewed.err
    assert (hospitals.shared_mean() == first_mean).all()

    clone = hospitals.run("clone", first)
    assert clone.code and hospitals.newest().why.code is Why.ROWS_CHANGED
    assert re.search(f"to continue now: murmur run clone .* --init {first}", clone.out + clone.err)


@pytest.mark.release
def test_each_remedy_for_changed_rows_works(hospitals: Hospitals):
    hospitals.join("abc")
    hospitals.start()
    first = hospitals.newest().id
    first_mean = hospitals.shared_mean()
    hospitals.add_patients("b", 1)

    rerun = hospitals.start()
    assert rerun.code == 0 and f"keeps the shared values of {first}.1" in rerun.err and "warning" not in rerun.err
    assert (hospitals.shared_mean() == first_mean).all()

    clone = hospitals.run("clone", first)
    refused = hospitals.newest().id
    (command,) = re.findall(r"to continue now: murmur run (.*) --data", clone.out + clone.err)
    assert hospitals.run(*shlex.split(command)).code == 0

    (shared_run,) = (run.id for run in hospitals.client.runs() if run.name == "risk-shared")
    hospitals.client.delete_run(shared_run)
    assert "ask b to undo the change or to change more rows" in " ".join(hospitals.start().out.split())

    hospitals.add_patients("b", 4)
    hospitals.sites.end("b")
    hospitals.sites.start_agent("b")
    hospitals.client.resume_run(refused)
    assert hospitals.run("watch", refused).code == 0
    assert hospitals.start("--renew-shared").code == 0
    assert hospitals.shared_mean() == pytest.approx(hospitals.pooled_mean())


@pytest.mark.release
def test_a_sample_stands_in_only_if_it_is_declared_public(hospitals: Hospitals):
    noise = ("--set", "dp.mode=central", "--set", "strategy.weighting=uniform", "--set", "cohort.size=3")
    hospitals.join("abcd")
    refused = hospitals.start(*noise)
    assert refused.code and "dp.public_sample = true" in refused.out and len(hospitals.client.runs()) == 1

    assert hospitals.start(*noise, "--set", "dp.public_sample=true").code == 0
    assert hospitals.shared_mean() == pytest.approx(hospitals.rows["a"][:, :2].mean(0))
    assert "which was declared public: `mean`" in hospitals.client.card(hospitals.newest().id, 1)

    hospitals.start()
    hospitals.client.revoke("d")
    hospitals.sites.end("d")
    assert "would show the sums of d" in hospitals.start("--renew-shared").err
    assert hospitals.shared_mean() == pytest.approx(hospitals.pooled_mean())

    assert "epsilon doesn't cover the shared values" in hospitals.start(*noise).err
    assert "From sums over the sites: `mean`" in hospitals.client.card(hospitals.newest().id, 1)


@pytest.mark.release
def test_too_many_new_sites_wait_until_one_code_confirms_them(hospitals: Hospitals):
    hospitals.join("abc")
    hospitals.start()
    hospitals.join("defg")
    assert hospitals.start().code == 0
    assert hospitals.client.version(hospitals.newest().id).who == (*"abc",)

    status = murmur("client", "status", "--dir", hospitals.sites.folder / "g").out
    (code,) = re.findall(r"code ([0-9a-f-]{24})", status)
    for name in "abc":
        assert "d, e, f, g" in murmur("client", "confirm", "--code", code, "--dir", hospitals.sites.folder / name).out
    hospitals.sites.until(lambda: not any(site.waits for site in hospitals.client.clients()), "the confirmations")
    assert hospitals.start("--set", "cohort.min=7").code == 0


@pytest.mark.release
def test_scaffold_and_fedavg_from_one_model_are_not_the_two_sums_in_two_runs(hospitals: Hospitals):
    hospitals.join("abc")
    assert hospitals.start("--set", "rounds=3").code == 0
    fedavg = hospitals.newest().id

    assert hospitals.run("clone", fedavg, "--set", "strategy.name=scaffold").code
    assert hospitals.newest().why.code is Why.OTHER_WEIGHTS
    assert hospitals.run("clone", fedavg, "--set", "strategy.name=scaffold", "--init", fedavg).code == 0
