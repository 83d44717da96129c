"""Real agents, whose data changes by single patients between runs. No second run may reveal one of them."""

import re
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from murmur import Client, load_shared
from murmur.client import find_access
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

    def edit(self, columns: str) -> None:
        """Give the task these three columns."""
        old_code = self.client.clients()[0].info["code"]
        self.task.write_text(TASK.replace("rows[:, :2]", columns).replace("Linear(2,", "Linear(3,"))
        self.sites.until(lambda: all(site.info["code"] != old_code for site in self.client.clients()), "the new code")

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

    def examples(self) -> int:
        """Return the training examples of the newest run."""
        return round(
            next(point.count for point in self.client.run(self.newest().id).metrics if point.name == "train_loss")
        )

    def shared_mean(self) -> np.ndarray:
        self.client.pull(self.client.version(self.newest().id).sha256, file := self.sites.folder / "model.safetensors")
        return load_shared(file)["mean"]

    def _file(self, name: str) -> Path:
        return self.sites.folder / f"{name}.txt"


@pytest.fixture
def hospitals(tmp_path: Path) -> Iterator[Hospitals]:
    with begun(tmp_path, RECIPE) as sites, Client(find_access(sites.data)) as client:
        yield Hospitals(sites, client)


def test_one_new_patient_changes_no_shared_value_and_no_sum(hospitals: Hospitals):
    hospitals.join("abc")
    assert hospitals.start().code == 0
    first = hospitals.newest().id
    first_mean = hospitals.shared_mean()
    assert first_mean == pytest.approx(hospitals.pooled_mean())

    hospitals.add_patients("b", 1)
    renewed = hospitals.start("--renew-shared")
    assert renewed.code == 0 and "would reveal the few rows that have changed at b" in renewed.err
    assert (hospitals.shared_mean() == first_mean).all()

    assert hospitals.run("clone", first).code == 0
    assert hospitals.examples() == 120
    assert "leaves out rows" in (hospitals.sites.folder / "b.log").read_text()
    status = murmur("client", "status", "--dir", hospitals.sites.folder / "b")
    assert status.code == 0 and f"run {hospitals.newest().id} left out 1 of your rows" in status.out

    hospitals.add_patients("b", 4)
    assert hospitals.run("clone", first).code == 0
    assert hospitals.examples() == 125
    assert "left out" not in murmur("client", "status", "--dir", hospitals.sites.folder / "b").out


@pytest.mark.release
def test_a_first_model_with_a_sites_rows_stays_there(hospitals: Hospitals):
    with_rows = "torch.nn.Linear(2, 1).apply(lambda layer: layer.weight.data.add_(np.loadtxt(self.file)[0, 0]))"
    hospitals.task.write_text(TASK.replace("torch.nn.Linear(2, 1)", with_rows))
    hospitals.join("abc")
    started = hospitals.run("start", hospitals.sites.recipe)
    assert started.code and "differ in the tensor weight" in " ".join(started.out.split())
    assert not hospitals.client.versions(hospitals.newest().id)


@pytest.mark.release
def test_a_round_of_four_rows_is_refused_and_one_of_five_is_not(hospitals: Hospitals):
    hospitals.join("abc")
    refused = hospitals.start("--set", "train.steps=4", "--set", "train.batch_size=1")
    assert refused.code and "raise train.steps or the batch size" in " ".join(refused.out.split())
    assert hospitals.start("--set", "train.steps=5", "--set", "train.batch_size=1").code == 0


@pytest.mark.release
def test_after_a_site_has_left_only_a_new_column_is_summed_unless_it_shares_its_totals(hospitals: Hospitals):
    hospitals.join("abcd")
    hospitals.start()
    first_mean = hospitals.shared_mean()
    hospitals.client.suspend("d")
    del hospitals.rows["d"]

    hospitals.edit("rows * np.float32([12, 1, 1])")
    assert hospitals.start().code == 0
    new_mean = np.vstack([*hospitals.rows.values()])[:, 2].mean()
    assert hospitals.shared_mean() == pytest.approx([12 * first_mean[0], first_mean[1], new_mean], rel=1e-4)

    answers = partial(hospitals.client.audit, by="d", what="answered about totals")
    earlier_answers = answers()
    assert murmur("client", "totals", "yes", "--dir", hospitals.sites.folder / "d").code == 0
    hospitals.sites.until(lambda: answers() != earlier_answers, "the answer")
    hospitals.edit("rows")
    assert hospitals.start().code == 0
    assert hospitals.shared_mean()[:2] == pytest.approx(hospitals.pooled_mean())


@pytest.mark.release
def test_a_new_column_is_summed_although_one_row_has_changed(hospitals: Hospitals):
    hospitals.join("abc")
    assert hospitals.start().code == 0
    first_mean = hospitals.shared_mean()

    hospitals.add_patients("b", 1)
    hospitals.edit("rows")
    done = hospitals.start()
    assert done.code == 0, done
    assert hospitals.shared_mean() == pytest.approx([*first_mean, np.vstack([*hospitals.rows.values()])[:, 2].mean()])

    assert hospitals.start("--renew-shared").code == 0
    assert hospitals.shared_mean()[:2] == pytest.approx(first_mean)


@pytest.mark.release
def test_a_site_without_a_runs_code_has_no_part_in_its_further_rounds(hospitals: Hospitals):
    hospitals.join("abc")
    assert hospitals.start().code == 0
    run = hospitals.newest().id
    hospitals.edit("rows")
    hospitals.join("d")
    hospitals.client.resume_run(run, rounds=2)
    done = hospitals.run("watch", run)
    assert done.code == 0 and "d: it lacks the code" in done.out.replace("failed: ", "")
    assert hospitals.client.version(run).who == ("a", "b", "c")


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

    (shared_run,) = (run.id for run in hospitals.client.runs() if run.name == "risk-shared")
    hospitals.client.delete_run(shared_run)
    assert "wait until more rows have changed at b" in " ".join(hospitals.start().out.split())

    hospitals.add_patients("b", 4)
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
def test_scaffold_and_fedavg_from_one_model_get_different_seeds(hospitals: Hospitals):
    hospitals.join("abc")
    assert hospitals.start("--set", "rounds=3").code == 0
    fedavg = hospitals.newest().id

    seed = hospitals.newest().recipe.seed
    assert hospitals.run("clone", fedavg, "--set", "strategy.name=scaffold", "--set", f"seed={seed}").code == 0
    assert hospitals.newest().recipe.seed != seed
    manifests = hospitals.sites.folder / "manifests"
    murmur("audit", "fetch", hospitals.newest().id, "--out", manifests, "--data", hospitals.sites.data)
    assert murmur("audit", "verify", manifests).code == 0
