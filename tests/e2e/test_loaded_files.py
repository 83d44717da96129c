"""Real masked agents train a script whose settings are in a file, and which loads a module by its name."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from ..bubblewrap import needs_bubblewrap
from ..scripts import write
from .project import NAMES, SCRIPT, WIDER, Project, new_project

pytestmark = pytest.mark.slow

# It finds its files by a path that doesn't depend on its own, so a mere copy of the project would read today's.
CONFIGURED = (
    SCRIPT.replace("args.lr)", 'settings["lr"])')
    .replace("x = rows[:, :2]", 'x = importlib.import_module("steps." + "inputs").prepare(rows) * settings["scale"]')
    .replace(
        "rows = torch",
        """import importlib, json, pathlib, sys, tomllib
data = pathlib.Path(args.data)
sys.path.insert(0, str(data.parent))
settings = tomllib.loads(data.with_suffix(".toml").read_text())
print("patients:", json.loads((data.parent / "patients.json").read_text()))
rows = torch""",
    )
)
WITH_BATCHES = SCRIPT.replace(
    "args = parser", 'parser.add_argument("--batch-size", type=int, default=39)\nargs = parser'
)
WITH_BATCHES = WITH_BATCHES.replace("test=(x[:40], y[:40])", "evaluate=evaluate").replace(
    "for epoch in",
    """test = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(x[:40], y[:40]), args.batch_size)
evaluate = lambda: {"loss": np.mean([torch.nn.functional.cross_entropy(model(a), b).item() for a, b in test])}
for epoch in""",
)


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    with new_project(tmp_path) as project:
        yield project


def configure(project: Project, *, columns: str = "0, 1", **by_site: str) -> None:
    folder = project.sites.folder
    (folder / "steps").mkdir(exist_ok=True)
    (folder / "steps/inputs.py").write_text(f"def prepare(rows):\n    return rows[:, [{columns}]]\n")
    (folder / "patients.json").write_text('["Smith"]')
    for name in NAMES:
        (folder / f"{name}.toml").write_text(by_site.get(name, "lr = 0.5\nscale = 1"))


def said(project: Project, *words: str) -> str:
    done = project.admin(*words)
    return " ".join((done.out + done.err).split())


def brier(project: Project, run: str, against: str = "") -> float:
    """Return a model's score, or its difference from another's. Unlike an accuracy, it shows any change of inputs."""
    pooled = project.client.evaluate(run, against=against or None, timeout_s=200).pooled
    return next(
        figure.value for figure in (pooled.differences if against else pooled.metrics) if figure.name == "brier"
    )


def test_an_old_model_has_its_own_files_and_runs_show_what_has_taken_effect(project: Project):
    configure(project)
    project.install(CONFIGURED)
    old = project.train()
    before = brier(project, old.id)
    assert sorted(old.files) == ["a.toml", "b.toml", "c.toml", "steps/inputs.py"]
    assert "different" not in said(project, "run", "show", old.id)
    assert "optimizer SGD, lr 0.5, batch_size 1000" in project.client.card(old.id, 2)
    assert "libraries: numpy" in said(project, "model", "show", old.id)

    configure(project, columns="1, 1", b="lr = 0.5\nscale = -1", c="lr = 5\nscale = 1")
    new = project.train()
    assert "different settings: lr (0.5 at a, b; 5 at c). Compare their a.toml" in said(project, "run", "show", new.id)
    assert "b.toml (new or changed at b)" in said(project, "model", "show", new.id)
    compared = json.loads(project.admin("run", "compare", old.id, new.id, "--json").out)["settings"]
    assert compared["lr"] == {old.id: "0.5", new.id: "(0.5 at a, b; 5 at c)"}
    files = ["file b.toml at b", "file c.toml at c", "file steps/inputs.py at a, b, c"]
    assert [key for key in compared if key.startswith("file")] == files

    assert brier(project, old.id) == pytest.approx(before, abs=1e-6)

    project.client.resume_run(old.id, rounds=3)
    assert project.finished(old.id).files == old.files and project.sum_of_rates(old.id) == 1.5

    assert "Asked a for its script's output" in said(project, "run", "logs", old.id, "--site", "a")
    assert "patients: ['Smith']" in (project.sites.folder / f"a/work/output/{old.id}.log").read_text()
    project.sites.until(lambda: "an admin asks" in (project.sites.folder / "a.log").read_text(), "the request")
    assert "Smith" not in project.client.run(old.id).model_dump_json()


@pytest.mark.release
def test_a_comparison_names_another_first_model(project: Project):
    project.install()
    first = project.train()
    second = project.train("--init", first.id)
    compared = said(project, "model", "evaluate", second.id, "--against", first.id)
    assert "The two runs differ in: the model that they started from." in compared


@pytest.mark.release
def test_a_site_compares_a_scripts_model_with_the_files_that_have_trained_it(project: Project):
    configure(project)
    project.install(CONFIGURED)
    run = project.train()

    def federated_metrics() -> dict:
        done = project.staff("a", "compare", run.id, "--json")
        assert not done.code, done.err
        return json.loads(done.out)["metrics"]["federated"]

    before = federated_metrics()
    assert before["auc"]["value"] != 0.5  # so inputs with the other sign would change it
    configure(project, a="lr = 0.5\nscale = -1")
    assert federated_metrics() == before


@pytest.mark.release
@needs_bubblewrap
def test_an_offered_model_is_compared_with_one_of_the_task_as_it_was_installed(project: Project):
    configure(project)
    project.install(CONFIGURED)
    installed = project.train()
    before = brier(project, installed.id)
    configure(project, columns="1, 1")
    for name in NAMES:
        assert project.staff(name, "task", "open", "risk", "--data", project.data(name)).code == 0
    project.sites.until(lambda: all(site.info["code"]["risk"] == "open" for site in project.client.clients()), "offers")
    assert brier(project, installed.id) == pytest.approx(before, abs=1e-4)

    (project.sites.folder / "author").mkdir()
    offer = write(project.sites.folder / "author", WIDER)
    assert project.admin("run", "start", project.sites.recipe, "--offer", offer).code == 0
    code = project.newest().recipe.task_sha256
    for name in NAMES:
        project.sites.until(lambda name=name: project.staff(name, "code", "accept", code).code == 0, "the offer")
    offered = project.finished(project.newest().id)
    assert offered.training_settings["lr"] == {"0.5": NAMES}

    assert brier(project, offered.id, installed.id) == pytest.approx(brier(project, offered.id) - before, abs=1e-4)


@pytest.mark.release
def test_a_model_is_compared_with_that_of_another_task(project: Project):
    configure(project)
    project.install(CONFIGURED)
    first = project.train()
    before = brier(project, first.id)
    configure(project, columns="1, 1")
    wider = project.sites.folder / "wider.py"
    wider.write_text(WIDER)
    for name in NAMES:
        added = project.staff(name, "task", "add", f"wider={wider}", "--option", f"data={project.data(name)}")
        assert added.code == 0, added.err
    project.sites.until(lambda: all("wider" in site.info["code"] for site in project.client.clients()), "the task")
    second = project.train("--set", "task=wider")
    assert brier(project, second.id, first.id) == pytest.approx(brier(project, second.id) - before, abs=1e-4)


@pytest.mark.release
def test_a_site_whose_first_run_has_failed_has_no_new_data(project: Project):
    configure(project, c="lr = 'fast'\nscale = 1")
    project.install(CONFIGURED.replace('settings["lr"])', "0.5)") + '        settings["lr"] + 1\n')
    project.admin("run", "start", project.sites.recipe, "--watch")
    assert project.newest().state == "failed"
    configure(project)
    shown = said(project, "run", "show", project.train().id)
    assert "first used at c" in shown and "new at" not in shown


@pytest.mark.release
def test_a_model_is_measured_with_only_one_batch_size(project: Project):
    """Otherwise, the means of batch means for 39 and for 40 would give the loss of each site's last row."""
    project.install(WITH_BATCHES)
    first = project.train("--set", "seed=1")
    again = project.train("--set", "seed=1")
    other = project.train("--set", "seed=1", "--set", "args.batch_size=40", "--set", "args.lr=0.2")
    continued = project.train("--init", other.id)

    def is_measured(run: str, version: int) -> bool:
        return "loss" in project.client.version(f"{run}@{version}").metrics

    assert [is_measured(run.id, 0) for run in (first, again, other, continued)] == [True, True, False, False]
    assert all(is_measured(run.id, 2) for run in (first, again, other, continued))
