"""`murmur client compare` against gradient descent in numpy, scikit-learn and a bootstrap; and its verdict's page."""

import json
import shutil
import threading
from hashlib import sha256

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file
from sklearn.metrics import roc_auc_score
from starlette.testclient import TestClient

from murmur.clients.site.page_links import signed_link
from murmur.clients.site.page_routes import site_app
from murmur.engine.model.files import initial_model, write_tensors
from murmur.engine.task.task import load_task
from murmur.protocol.errors import NotFound
from murmur.protocol.evaluation.comparison import Comparison, SiteComparison
from murmur.protocol.evaluation.predictions import Predictions
from murmur.protocol.messages import Kind
from murmur.protocol.recipes.timetable import Timetable
from murmur.protocol.recipes.training import Train
from murmur.protocol.system.files import file_sha256
from murmur.web.paper.comparison import site_section

from ...command import murmur
from ...waiting import wait_until
from ...web.accessible import flaws
from ..scripted import A

pytestmark = pytest.mark.slow

TASK = """
import torch
class Risk:
    criterion = torch.nn.BCEWithLogitsLoss()
    def model(self): return torch.nn.Linear(3, 1, bias=False)
    def data(self, split):
        x = torch.randn(200 if split == "test" else 6, 4, generator=torch.Generator().manual_seed(len(split)))
        return torch.utils.data.TensorDataset(x[:, :3], (x.sum(1, keepdim=True) > 0).float())
"""
SETTINGS = 'coordinator = "http://127.0.0.1:1"\nname = "alpha"\n[tasks.t]\nreference = "task.py:Risk"\n'


@pytest.fixture
def site(party):
    """It took part in a run of three rounds, whose last version is in its folder."""
    site = party.site("alpha")
    folder = site.settings.directory
    (folder / "task.py").write_text(TASK)
    (folder / "client.toml").write_text(SETTINGS)
    initial_model(load_task(f"{folder}/task.py:Risk", {}), A.seed, folder / "first")
    write_tensors({"weight": torch.ones(1, 3)}, folder / "last")
    for n, kind, file in ((1, Kind.TRAIN, "first"), (4, Kind.EVALUATE, "last")):
        values = {"id": f"r.{n}", "round": n, "kind": kind, "model": sha256((folder / file).read_bytes()).hexdigest()}
        site.record.add_assignment(A.model_copy(update=values | {"train": Train(epochs=2, lr=0.1), "mu": 5.0}))
    return site


def descend(weights, x, y, steps):
    for _ in range(steps):
        weights = weights - 0.1 * x.T @ (1 / (1 + np.exp(-x @ weights)) - y) / len(y)
    return weights


def test_a_site_compares_three_models_and_its_page_keeps_the_verdict(site):
    folder = site.settings.directory
    done = murmur("client", "compare", folder / "last", "--dir", folder, "--out", folder / "tuned", "--json")
    assert done.code == 0, done.err
    result, task = json.loads(done.out), load_task(f"{folder}/task.py:Risk", {})
    train, (x, y) = ([t.numpy().squeeze() for t in task.data(split).tensors] for split in ("train", "test"))
    alone, tuned = descend(load_file(folder / "first")["weight"][0], *train, 6), descend(np.ones(3), *train, 2)
    np.testing.assert_allclose(load_file(folder / "tuned")["weight"][0], tuned, rtol=1e-5)
    for model, weights in {"alone": alone, "federated": np.ones(3), "fine-tuned": tuned}.items():
        assert result["metrics"][model]["auc"]["value"] == pytest.approx(roc_auc_score(y, x @ weights), abs=5e-4)

    def auc(scores, ill):
        return (scores[ill][:, None] > scores[~ill]).mean()

    samples = np.random.default_rng(0).integers(200, size=(2000, 200))
    gains = [auc(x[rows].sum(1), y[rows] > 0) - auc(x[rows] @ alone, y[rows] > 0) for rows in samples]
    gain = result["differences"]["federated - alone"]["auc"]
    assert [gain["low"], gain["high"]] == pytest.approx(np.quantile(gains, [0.025, 0.975]), abs=0.008)
    assert (result["verdict"], result["rounds"], result["other_start"]) == ("better", 3, False)

    browser = TestClient(site_app(site, port=8470, key="k" * 64), base_url="http://127.0.0.1:8470")
    browser.get(signed_link("", "k" * 64))
    page = browser.get("/results").text
    assert "Joining paid off" in page and f"{gain['value']:.3f} ({gain['low']:.3f}" in page


def test_accuracy_decides_between_models_of_many_classes():
    labels = np.arange(600) % 10
    noise = np.random.default_rng(0).normal(size=(600, 10))
    distances = {"federated": 4.2, "alone": 3.7}
    models = {name: Predictions.of("classes", noise + d * np.eye(10)[labels], labels) for name, d in distances.items()}

    first_two = [*Comparison.of(models).gain.values()][:2]
    assert [(gain.name, gain.verdict) for gain in first_two] == [("accuracy", "better"), ("auc", "unclear")]


def test_training_alone_has_the_epochs_of_a_run_that_has_divided_them(site):
    folder = site.settings.directory
    write_tensors({"weight": 2 * torch.ones(1, 3)}, folder / "divided")
    of_run = {"run": "divided", "timetable": Timetable(rounds_per_epoch=3)}
    last = {"id": "d.7", "round": 7, "kind": Kind.EVALUATE, "model": file_sha256(folder / "divided")}
    site.record.add_assignment(A.model_copy(update=of_run | {"id": "d.1"}))
    site.record.add_assignment(A.model_copy(update=of_run | last))

    done = murmur("client", "compare", folder / "divided", "--dir", folder, "--json")
    assert json.loads(done.out)["rounds"] == 2


def test_a_model_that_the_record_does_not_know_needs_a_recipe(site):
    folder = site.settings.directory
    write_tensors({"weight": -torch.ones(1, 3)}, folder / "other")
    command = "client", "compare", folder / "other", "--dir", folder
    assert "give its recipe with --recipe" in murmur(*command).err
    (folder / "recipe.toml").write_text('name = "r"\ntask = "t"\nrounds = 1')
    shown = murmur(*command, "--recipe", folder / "recipe.toml").out
    assert "is worse here" in shown and "--init FILE" in shown


@pytest.mark.parametrize(("people", "title"), [(9, "too few people"), (30, "No difference shown")])
def test_few_people_or_few_with_an_outcome_give_no_verdict_on_the_auc(people, title):
    ill = np.arange(people) >= 3
    models = {
        "federated": Predictions.of("binary", ill - 0.5, ill),
        "alone": Predictions.of("binary", ill * 0 + 1, ill),
    }
    about = {
        "task": "t",
        "model": "m",
        "sha256": "",
        "created_at": 0,
        "rounds": 1,
        "fine_tune": 1,
        "other_start": False,
    }
    section = site_section(SiteComparison.of(models, **about))
    assert title in section.title and any("AUC is not compared" in one for one in section.warnings) == (people == 30)


def test_a_better_accuracy_is_in_the_headline_if_the_auc_shows_no_difference():
    ill = np.arange(200) % 2 == 0
    scores = np.where(ill, 1.0, -1.0) + np.random.default_rng(0).normal(0, 0.7, 200)
    models = {"federated": Predictions.of("binary", scores, ill), "alone": Predictions.of("binary", scores + 2, ill)}
    about = {"task": "t", "model": "m", "sha256": "", "created_at": 0, "rounds": 1, "fine_tune": 1}
    title = site_section(SiteComparison.of(models, other_start=False, **about)).title
    assert title == "The federated model is more accurate here than one trained alone. The AUC shows no difference"


# The button on the site's page


class Downloads:
    """A connection that can do nothing but download the run's last model, once `allowed` is set."""

    trouble = None
    is_suspended = False

    def __init__(self, model):
        self.model = model
        self.allowed = threading.Event()
        self.allowed.set()

    def pull(self, version, to):
        self.allowed.wait()
        if not self.model.exists():
            raise NotFound("<b>no such model</b>")
        shutil.copyfile(self.model, to)


@pytest.fixture
def browser(site):
    site.link = Downloads(site.settings.directory / "last")
    app = site_app(site, port=8470, key="k" * 64)
    browser = TestClient(app, base_url="http://127.0.0.1:8470", headers={"sec-fetch-site": "same-origin"})
    browser.get(signed_link("", "k" * 64))
    return browser


def page_after_the_comparison(browser):
    wait_until(lambda: 'data-state="running"' not in browser.get("/results").text, 120, "the end of the comparison")
    return browser.get("/results").text


@pytest.mark.release
def test_the_button_gives_the_result_of_the_command_and_only_downloads_the_model(site, browser):
    folder = site.settings.directory
    assert f'name="run" value="{A.run}"' in browser.get("/").text
    users_folder = site.settings.workdir / "comparison"
    users_folder.mkdir()
    browser.post("/comparison", data={"run": A.run})
    assert "Joining paid off" in page_after_the_comparison(browser)
    assert [*site.settings.workdir.glob("*comparison")] == [users_folder]

    of_button = json.loads((folder / "comparison.t.json").read_text())
    of_command = json.loads(murmur("client", "compare", folder / "last", "--dir", folder, "--json").out)
    assert of_button["metrics"] == of_command["metrics"]


def test_a_comparison_shows_its_step_blocks_no_page_and_can_be_cancelled(site, browser):
    site.link.allowed.clear()
    page = browser.post("/comparison", data={"run": A.run}).text
    assert '<li class="now"><span>Downloading' in page and not flaws(page, "en")
    assert "Show the progress" in browser.get("/").text
    assert browser.post("/comparison", data={"run": A.run}).status_code == 409

    browser.post("/comparison/cancel")
    site.link.allowed.set()
    page = page_after_the_comparison(browser)
    assert "was cancelled" in page and "Compare now" in page


@pytest.mark.release
def test_cancelling_ends_a_training_that_has_begun(site, browser):
    folder = site.settings.directory
    (folder / "task.py").write_text(f"import time\nopen({str(folder / 'begun')!r}, 'w')\ntime.sleep(600)")
    browser.post("/comparison", data={"run": A.run})
    wait_until((folder / "begun").exists, 120, "the import of the task")
    browser.post("/comparison/cancel")
    assert "was cancelled" in page_after_the_comparison(browser)


def test_a_failed_download_is_shown_as_text(site, browser):
    site.link.model.unlink()
    browser.post("/comparison", data={"run": A.run})
    assert "failed: &lt;b&gt;no such model" in page_after_the_comparison(browser)


@pytest.mark.release
@pytest.mark.parametrize(
    ("task", "cause"),
    [
        (TASK.replace('200 if split == "test" else 6', '200 * (split == "test")'), "has no training data"),
        ("import os\nos._exit(7)", "ended with code 7: see"),
    ],
    ids=["refusal", "crash"],
)
def test_the_page_says_why_a_comparison_has_failed(site, browser, task, cause):
    (site.settings.directory / "task.py").write_text(task)
    browser.post("/comparison", data={"run": A.run})
    assert cause in page_after_the_comparison(browser)


def test_only_a_finished_training_can_be_compared(site, browser):
    site.record.add_assignment(A.model_copy(update={"id": "other.1", "run": "other"}))
    assert browser.post("/comparison", data={"run": "other"}).status_code == 404
    assert 'value="other"' not in browser.get("/results").text
