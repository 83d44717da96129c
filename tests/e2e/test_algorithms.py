"""Algorithms end to end: a coordinator and three agents, masked, get the simulator's model, also after kill -9."""

import json
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file

from murmur import simulate
from murmur.protocol.recipe import load_recipe

from ..command import murmur
from .sites import NAMES, TASKS, Sites, begun

pytestmark = pytest.mark.release

Arrays = dict[str, np.ndarray[Any, Any]]

RECIPE = """
name = "t"
task = "t"
seed = 0
train = {epochs = 2, batch_size = 3, lr = 0.1}
"""
THREE_ROUNDS = RECIPE + "rounds = 3\ncohort = {size = 3, min = 3}\n"
SIX_PATIENT_ROUNDS = RECIPE + "rounds = 6\ncohort = {size = 3, min = 3, patience_s = 20, attempts = 20}\n"
FEDDYN = 'strategy = {name = "feddyn", options = {alpha = 0.2}}'
SCAFFOLD = 'strategy = {name = "scaffold", population = 3, max_weight = 8}'
FEDYOGI = 'strategy = {flower = "fedyogi", flower_options = {eta = 0.1}, max_weight = 8}'


@pytest.fixture
def sites(tmp_path: Path) -> Iterator[Sites]:
    """New sites for each test, because sites refuse a second sum with other weights from the same first model."""
    with three_sites(tmp_path) as sites:
        yield sites


def test_an_installed_algorithm_ends_in_the_simulators_model(sites: Sites):
    run, model = run_as_simulated(sites, FEDDYN)
    assert_each_site_keeps_three_states(sites, run)
    assert model.keys() == {"0.weight"}
    assert np.abs(model["0.weight"]).max() > 0.05


def test_scaffold_ends_in_the_simulators_model(sites: Sites):
    run, model = run_as_simulated(sites, SCAFFOLD)
    assert_each_site_keeps_three_states(sites, run)
    assert model.keys() == {"0.weight", "control/0.weight"}
    assert np.abs(model["control/0.weight"]).max() > 0.05


def test_fedyogi_moves_a_coordinator_as_it_moves_the_simulator(sites: Sites):
    _, model = run_as_simulated(sites, FEDYOGI)
    assert model.keys() == {"0.weight"}


def test_a_run_ends_in_the_model_of_an_uninterrupted_one(tmp_path: Path):
    """An agent and the coordinator are killed, while an installed algorithm keeps state at both."""
    with three_sites(tmp_path) as sites:
        whole = start(sites, SIX_PATIENT_ROUNDS + FEDDYN, "--watch")
        assert whole["state"] == "finished"

        cut = start(sites, SIX_PATIENT_ROUNDS + FEDDYN)["id"]
        assert cut != whole["id"]
        sites.until(lambda: version(sites, cut) >= 2, "two rounds", 400)
        address = json.loads((sites.data / "operator.json").read_text())["url"]
        sites.kill("server")
        sites.kill("site-1")
        assert stored_version(sites, cut) < 6, "it was over before anything was killed"

        sites.begin("server", "coordinator", "serve", "--data", sites.data, "--port", str(urlsplit(address).port))
        sites.start_agent("site-1")
        sites.until(lambda: version(sites, cut) == 6, "all rounds", 400)
        assert np.array_equal(pull(sites, whole["id"])["0.weight"], pull(sites, cut)["0.weight"])


@contextmanager
def three_sites(folder: Path) -> Iterator[Sites]:
    with begun(folder, "") as sites:
        for k, name in enumerate(NAMES):
            sites.enroll(name, "--task", f"t={TASKS}:Line", "--option", f"t.seed={k}", "--option", f"t.rows={6 + k}")
            sites.join(name)
        yield sites


def start(sites: Sites, recipe: str, *options: str) -> dict[str, Any]:
    sites.recipe.write_text(recipe)
    return sites.run(f"{TASKS}:Line", "--option", "seed=0", "--option", "rows=6", *options)["run"]


def pull(sites: Sites, run: str) -> Arrays:
    file = sites.folder / f"{run}.safetensors"
    assert murmur("model", "pull", run, "--out", file, "--data", sites.data).code == 0
    return load_file(file)


def run_as_simulated(sites: Sites, strategy: str) -> tuple[str, Arrays]:
    """Return the id and the final model of a run of three rounds, after comparing the model with the simulator's."""
    run = start(sites, THREE_ROUNDS + strategy, "--watch")
    assert run["state"] == "finished"
    model = pull(sites, run["id"])

    torch.set_num_threads(1)
    folder = sites.folder / f"simulated-{run['id']}"
    simulate(f"{TASKS}:lines", load_recipe(sites.recipe), clients=3, secure="real", folder=folder)
    simulated = load_file(folder / "version-3.safetensors")

    assert model.keys() == simulated.keys()
    for name, array in model.items():
        np.testing.assert_allclose(array, simulated[name], atol=1e-6, rtol=0, err_msg=name)
    return run["id"], model


def assert_each_site_keeps_three_states(sites: Sites, run: str) -> None:
    for name in NAMES:
        files = (sites.folder / name / "work" / "own").glob(f"{run}.*")
        assert sorted(file.suffixes[0] for file in files) == [".1", ".2", ".3"]


def version(sites: Sites, run: str) -> int:
    """The run's newest version, or -1 if the coordinator does not answer yet."""
    shown = murmur("run", "show", run, "--data", sites.data, "--json")
    return json.loads(shown.out)["run"]["version"] if shown.code == 0 else -1


def stored_version(sites: Sites, run: str) -> int:
    """The run's newest version in the dead coordinator's database."""
    with closing(sqlite3.connect(f"file:{sites.data / 'murmur.db'}?mode=ro", uri=True)) as database:
        return database.execute("SELECT max(n) FROM version WHERE run = ?", [run]).fetchone()[0]
