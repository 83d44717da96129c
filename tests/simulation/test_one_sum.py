"""SCAFFOLD and `auto` with sites that send only their updates."""

from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest
import torch

import tasks
from murmur import Script, simulate
from murmur.aggregation.control_variates import first_version
from murmur.engine.data import few_rows
from murmur.engine.local.choose import rule_for
from murmur.engine.model.files import write_tensors
from murmur.engine.task.job import Job
from murmur.protocol.errors import OperatorError
from murmur.protocol.methods import METHODS
from murmur.protocol.recipes import resolve
from murmur.protocol.recipes.training import Train
from murmur.protocol.tensors import map_file, read_layout
from murmur.simulation import History
from tests.auto import SCRIPT
from tests.scripts import largest_difference, write

SCAFFOLD = {"strategy": {"name": "scaffold"}, "progress": False}
SGD_SCRIPT = SCRIPT.replace("optim.Adam", "optim.SGD")


def lines(*sizes: int, kind: type[tasks.Line] = tasks.Line) -> list[tasks.Line]:
    return [kind(seed, size) for seed, size in enumerate(sizes)]


def tensor(history: History, name: str = "0.weight") -> np.ndarray:
    return map_file(history.model, read_layout(history.model))[name]


def error(history: History, clients: list[tasks.Line]) -> float:
    """The distance from least squares over all rows."""
    x = np.concatenate([client.x for client in clients]).astype(float)
    y = np.concatenate([client.y for client in clients]).astype(float)
    return float(np.abs(tensor(history) - np.linalg.lstsq(x, y, rcond=None)[0]).max())


def scripts(folder: Path, source: str) -> dict[str, Script]:
    file = write(folder, source)
    return {f"site-{site}": Script(file, [site]) for site in range(3)}


class Repeated(tasks.Line):
    """Each batch of 8 rows has the same gradient, so that the steps differ between sites and have no noise."""

    def __init__(self, seed: int, rows: int) -> None:
        super().__init__(seed, 8)
        self.x = np.tile(self.x, (rows // 8, 1))
        self.y = np.tile(self.y, rows // 8)

    def data(self, split: str):
        batches = torch.from_numpy(self.x).view(-1, 8, 3), torch.from_numpy(self.y).view(-1, 8)
        return torch.utils.data.TensorDataset(*batches) if split == "train" else None

    def model(self):
        return torch.nn.Sequential(torch.nn.Linear(3, 1, bias=False), torch.nn.Flatten(1))

    def loss(self, output, target):
        return super().loss(output, target) / 8


class OwnRate(Repeated):
    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.1)


@pytest.mark.parametrize(("cohort", "backend"), [(4, "sequential"), (3, "vectorized")])
def test_with_equal_steps_it_is_the_papers_scaffold(cohort: int, backend, monkeypatch):
    monkeypatch.setattr(few_rows, "derive_seed", lambda _purpose, seed, *_: seed)  # the same rows with masks
    train = {"steps": 4, "batch_size": 3, "lr": 0.1, "lr_decay": 0.8, "optimizer_options": {"momentum": 0.5}}
    settings = SCAFFOLD | {"train": train, "rounds": 4, "cohort": cohort, "backend": backend}
    paper, masked = (simulate(lines(6, 9, 12, 15), secure=secure, **settings) for secure in (False, "ideal"))
    assert masked.recipe.method.derives_controls
    for name in ("0.weight", "control/0.weight"):
        assert tensor(masked, name) == pytest.approx(tensor(paper, name), abs=1e-5)
    assert np.abs(tensor(paper, "control/0.weight")).max() > 0.01


def test_neither_a_version_nor_two_rounds_show_more_than_the_mean_gradient(tmp_path: Path):
    clients = lines(16, 16, 40, kind=Repeated)
    settings = SCAFFOLD | {"train": {"batch_size": 1, "lr": 0.001}, "rounds": 2, "secure": "ideal"}
    simulate(clients, folder=tmp_path, **settings)
    files = [tmp_path / f"version-{n}.safetensors" for n in range(3)]
    versions = [map_file(file, read_layout(file)) for file in files]

    first_model = versions[0]["0.weight"][0]
    x = np.concatenate([client.x for client in clients])
    y = np.concatenate([client.y for client in clients])
    mean_gradient = x.T @ (x @ first_model - y) / len(y)
    distance = 0.001 * (16 * 2 + 16 * 2 + 40 * 5) / 72
    for before, after in pairwise(versions):
        assert after["control/0.weight"][0] == pytest.approx(mean_gradient, rel=0.02)
        assert (before["0.weight"] - after["0.weight"])[0] == pytest.approx(distance * mean_gradient, rel=0.02)


@pytest.mark.release
@pytest.mark.parametrize(
    ("kind", "sizes", "cohort", "train"),
    [
        (Repeated, (16, 16, 40, 64), 3, {"lr": 0.1}),
        (OwnRate, (16, 16, 40, 64), 4, {}),
    ],
)
def test_sites_with_unequal_steps_reach_the_pooled_optimum(kind, sizes, cohort: int, train: dict):
    clients = lines(*sizes, kind=kind)
    settings = {"train": train | {"batch_size": 1}, "rounds": 70, "cohort": cohort, "secure": "ideal"}
    assert error(simulate(clients, **settings, **SCAFFOLD), clients) < 1e-3
    assert error(simulate(clients, **settings), clients) > 1e-2


@pytest.mark.release
def test_a_site_with_far_more_steps_than_the_others_keeps_the_run_stable():
    clients = lines(320, *[16] * 20, kind=Repeated)
    settings = {"train": {"batch_size": 1, "lr": 0.3}, "rounds": 60, "secure": "ideal"}
    assert error(simulate(clients, **settings, **SCAFFOLD), clients) < 0.01


def test_a_site_sends_no_second_sum_under_masks(tmp_path: Path):
    model = tmp_path / "model"
    first_version(model, write_tensors({"w": torch.zeros(2)}, model), METHODS["scaffold"], model)
    fields = {"id": "job", "kind": "train", "mu": 0.0, "metrics": (), "seed": 0, "round": 1, "client": "a"}
    job = Job(**fields, model=model, update=tmp_path / "update", train=Train(steps=5), algorithm="scaffold")
    masked = replace(job, is_masked=True)
    parameters = {"w": torch.nn.Parameter(torch.zeros(2))}

    assert rule_for(job, parameters).finish(steps=4).tensors.keys() == {"control/w"}
    with pytest.raises(OperatorError, match="two masked sums could reveal"):
        rule_for(masked, parameters).finish(steps=5)
    with pytest.raises(OperatorError, match="two masked sums could reveal"):
        rule_for(masked, parameters, own_steps=True)
    with pytest.raises(OperatorError, match="two masked sums could reveal"):
        rule_for(replace(masked, algorithm="scaffold_one_sum"), parameters, own_steps=True)


class Wide(tasks.Line):
    def model(self):
        return torch.nn.Sequential(torch.nn.Linear(3, 500), torch.nn.Linear(500, 1), torch.nn.Flatten(0))


@pytest.mark.release
def test_auto_with_sgd_uploads_as_much_as_fedavg_and_trains_as_with_two_sums(monkeypatch: pytest.MonkeyPatch):
    def run(name: str) -> History:
        settings = {"train": {"batch_size": 3, "lr": 0.002}, "rounds": 3, "secure": "ideal"}
        return simulate(lines(6, 9, 15, kind=Wide), strategy={"name": name}, **settings)

    fedavg = run("fedavg")
    one_sum = run("auto")
    monkeypatch.setattr(resolve, "choose_variant", lambda *_, **__: "")
    two_sums = run("auto")

    assert largest_difference(one_sum.state_dict(), two_sums.state_dict()) < 1e-5
    assert one_sum.rounds[1].sent_bytes < 1.05 * fedavg.rounds[1].sent_bytes
    assert two_sums.rounds[1].sent_bytes > 1.95 * fedavg.rounds[1].sent_bytes


@pytest.mark.release
@pytest.mark.parametrize("name", ["auto", "scaffold"])
def test_a_script_with_sgd_sends_one_sum(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    settings = {"strategy": {"name": name}, "secure": "ideal"}
    one_sum = simulate(scripts(tmp_path, SGD_SCRIPT), **settings)
    monkeypatch.setattr(resolve, "_has_only_sgd", lambda *_: False)
    two_sums = simulate(scripts(tmp_path, SGD_SCRIPT), **settings)

    assert one_sum.recipe.method.derives_controls
    assert two_sums.recipe.method.sends_controls
    assert largest_difference(one_sum.state_dict(), two_sums.state_dict()) < 1e-5


@pytest.mark.release
def test_a_head_that_one_site_trains_gets_no_offset(tmp_path: Path):
    source = SGD_SCRIPT.replace("optimizer =", "model.head = torch.nn.Parameter(torch.zeros(1))\noptimizer =")
    source = source.replace(
        "        torch.nn.utils.clip", "        site == 0 and model.head.sum().backward()\n        #"
    )
    history = simulate(scripts(tmp_path, source), strategy={"name": "scaffold"})
    assert history.state_dict()["head"].item() == pytest.approx(-3 * 7.5 * 0.02 / 8)  # rounds, mean steps, rate, weight


@pytest.mark.release
def test_a_script_that_changes_to_adam_is_told(tmp_path: Path, caplog):
    loop = "    for x, y in loader:"
    source = SGD_SCRIPT.replace(loop, f"    optimizer = torch.optim.Adam(model.parameters())\n{loop}")
    simulate(scripts(tmp_path, source), strategy={"name": "auto"})
    assert "the run expects only SGD" in caplog.text
