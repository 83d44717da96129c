"""`murmur client compare` against gradient descent in numpy, scikit-learn and a bootstrap; and its verdict's page."""

import json
from hashlib import sha256

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file
from sklearn.metrics import roc_auc_score
from starlette.testclient import TestClient

from murmur.clients.engine.state import initial_model, write_tensors
from murmur.clients.site.page_links import signed_link
from murmur.clients.site.page_routes import site_app
from murmur.clients.task import load_task
from murmur.protocol.evaluation.comparison import SiteComparison
from murmur.protocol.evaluation.predictions import Predictions
from murmur.protocol.messages import Kind
from murmur.protocol.recipe_training import Train
from murmur.web.paper.comparison import site_section

from ...command import murmur
from ..scripted import A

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
    done = murmur("client", "compare", folder / "last", "--dir", folder, "--save", folder / "tuned", "--json")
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
