"""Training alone and on pooled data, against gradient descent in numpy and scikit-learn's metrics; and first models."""

import time
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from sklearn.metrics import root_mean_squared_error
from stored_runs import recipe
from torch import nn

import tasks
from murmur.coordinator.store import Store
from murmur.protocol.errors import OperatorError
from murmur.simulation import simulate

pytestmark = pytest.mark.slow

START, ROUNDS, EPOCHS, LR = np.float32([0.3, 0.2, -0.1]), 3, 2, 0.05
WHOLE = {"epochs": EPOCHS, "batch_size": 64, "lr": LR}  # whole batches, so that the order of the rows does not matter


class Site(tasks.Line):
    """The last 12 rows are its test data."""

    criterion, loss = nn.MSELoss(), None  # pyright: ignore[reportAssignmentType]: replaced by the criterion

    def data(self, split: str) -> Any:
        part = slice(-12) if split == "train" else slice(-12, None)
        return torch.utils.data.TensorDataset(torch.from_numpy(self.x[part]), torch.from_numpy(self.y[part]))


class OnlyTests(Site):
    def data(self, split: str) -> Any:
        return super().data(split) if split == "test" else None


class Personal(Site):
    local = ("0.bias",)

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(3, 1), nn.Flatten(0))


@pytest.fixture
def init(tmp_path: Path) -> Path:
    save_file({"0.weight": torch.from_numpy(START)[None]}, tmp_path / "first", {"format": "pt"})
    return tmp_path / "first"


def descend(*sites: Site) -> Any:
    x, y, weights = np.concatenate([s.x[:-12] for s in sites]), np.concatenate([s.y[:-12] for s in sites]), START
    for _ in range(ROUNDS * EPOCHS):
        weights = weights - LR * 2 * x.T @ (x @ weights - y) / len(y)
    return weights


def rmse(site: Site, weights: Any) -> Any:
    return pytest.approx(root_mean_squared_error(site.y[-12:], site.x[-12:] @ weights), rel=1e-4)


@pytest.mark.release
def test_baselines_train_as_long_as_the_run_from_its_first_model_without_its_strategy(init: Path) -> None:
    sites = {"a": Site(0, 18), "b": Site(5, 20), "c": Site(9, 25), "outside": OnlyTests(3, 12)}
    settings = recipe(rounds=ROUNDS, train=WHOLE, strategy={"name": "fedprox", "mu": 1.0})
    history = simulate(sites, settings, init=init, baselines=True)
    assert history.baselines is not None
    result, federated = history.baselines, history.state_dict()["0.weight"][0].numpy()
    alone = {name: descend(sites[name]) for name in "abc"}
    for name, site in sites.items():
        values = {model: own["rmse"].value for model, own in result.clients[name].metrics.items()}
        own = {"alone": rmse(site, alone[name])} if name in alone else {}
        pooled = descend(*(sites[name] for name in alone))
        assert values == {"federated": rmse(site, federated), "pooled": rmse(site, pooled), **own}
        assert [result.matrix[other][name]["rmse"] for other in alone] == [rmse(site, one) for one in alone.values()]
    errors = [result.clients[name].metrics["alone"]["rmse"].value for name in alone]
    assert result.mean("alone", "rmse") == pytest.approx(np.mean(errors))
    assert result.mean("alone", "rmse", worst=0.1) == max(errors)
    assert result.overall.people == 36 and result.notes == [
        "Clients without training data are left out of the means: 1."
    ]
    assert result.overall.metrics["alone"]["rmse"].value == pytest.approx(np.mean(np.square(errors)) ** 0.5)
    assert result.clients["a"].gain["rmse"].value == pytest.approx(
        result.clients["a"].metrics["federated"]["rmse"].value - errors[0]
    )
    assert history.to_json()["baselines"]["overall"]["people"] == 36


@pytest.mark.release
def test_a_stored_simulation_has_its_baselines_for_its_page(tmp_path: Path) -> None:
    history = simulate({"a": Site(0, 18), "b": Site(5, 20)}, recipe(rounds=1), baselines=True, store=tmp_path)
    with closing(Store(f"sqlite:///{tmp_path / 'murmur.db'}", clock=time.time)) as store:
        stored = store.baselines.of(history.run)

    # Both clients have 12 test examples, so they count equally.
    everywhere = np.mean([metrics["rmse"] for metrics in history.baselines.matrix["a"].values()])
    assert (stored.metric, stored.people, stored.by_site["a"]) == ("rmse", 24, pytest.approx(everywhere))
    assert stored.federated == pytest.approx(history.baselines.mean("federated", "rmse"))


@pytest.mark.release
def test_each_client_is_measured_with_its_own_parts_of_the_model(tmp_path: Path) -> None:
    history = simulate([Personal(k, 20) for k in (0, 9)], recipe(train=WHOLE), baselines=True, store=tmp_path)
    assert history.baselines is not None
    overall = history.baselines.overall.metrics
    assert overall["federated"]["rmse"].value ** 2 == pytest.approx(history.final["loss"], rel=1e-5)
    assert "pooled" not in overall and "parts of the model stay" in history.baselines.notes[0]


def test_a_task_of_an_unknown_kind_is_refused_before_the_first_round() -> None:
    rounds = list[Any]()
    with pytest.raises(OperatorError, match=r"predictions\(output, target\)"):
        simulate(tasks.lines(), recipe(), baselines=True, on_round=rounds.append)
    assert not rounds


def test_an_algorithm_with_personal_weights_is_refused() -> None:
    with pytest.raises(OperatorError, match="Ditto gives each site other weights"):
        simulate([Site(0, 18), Site(1, 18)], recipe(strategy={"name": "ditto"}), baselines=True)


def test_a_simulation_continues_from_the_model_of_another(init: Path) -> None:
    first = simulate(tasks.lines(), recipe(rounds=1, train=WHOLE, strategy={"name": "scaffold"}), init=init)
    assert simulate(tasks.lines(), recipe(rounds=0), init=first.model).final == pytest.approx(first.final)


def test_a_first_model_must_exist_and_fit(init: Path) -> None:
    with pytest.raises(OperatorError, match="has no tensor"):
        simulate(tasks.lines(tasks.Normed), recipe(), init=init)
    with pytest.raises(OperatorError, match="there is no file"):
        simulate(tasks.lines(), recipe(), init=init.with_name("other"))
