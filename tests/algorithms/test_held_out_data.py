"""No included algorithm lets test data affect the model, and Power-of-Choice selects as its paper does."""

import random
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file
from torch import nn
from torch.utils.data import TensorDataset

from murmur import Server, Tensors, simulate
from murmur.aggregation.algorithm.installed import installed, make
from murmur.aggregation.algorithm.revisions import REVISIONS
from murmur.algorithms.power_of_choice import PowerOfChoice
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import parse_recipe

OPTIONS: dict[str, dict[str, Any]] = {
    "alternating_lora": {"first": "0.*", "second": "2.*"},
    "fedrep": {"head": "2.*"},
    "power_of_choice": {"candidates": 3, "chosen": 2},
}
# The others are analyses, or train Flower apps that never get test data from Murmur.
TRAINING = [name for name in REVISIONS if "." not in name and name != "fedxgb"]


class Site:
    """test: "right" or "wrong" labels, or "none" for no test data."""

    criterion = nn.CrossEntropyLoss()

    def __init__(self, number: int, test: str = "right", *, trains: bool = True) -> None:
        self.number, self.test, self.trains = number, test, trains
        self.x = torch.randn(6 + 2 * number, 3, generator=torch.Generator().manual_seed(number))
        self.y = (self.x[:, 0] > 0).long()

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))

    def data(self, split: str) -> TensorDataset | None:
        if split == "train":
            return TensorDataset(self.x, self.y) if self.trains else None
        if self.test == "none":
            return None
        if self.test == "wrong" and self.number % 2:
            return TensorDataset(10 * self.x[:3], 1 - self.y[:3])
        return TensorDataset(self.x, self.y)


@pytest.mark.release
@pytest.mark.parametrize("name", TRAINING)
def test_other_test_rows_or_none_give_a_bit_identical_model(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    save_file({"x": Site(9).x, "y": Site(9).y}, "validation.safetensors")
    algorithm = make(installed({})[name], OPTIONS.get(name, {}))

    models: set[bytes] = set()
    for test in ("right", "wrong", "none"):
        history = simulate([Site(k, test) for k in range(4)], algorithm=algorithm, rounds=4, train={"lr": 0.1})
        models.add(history.model.read_bytes())
    assert len(models) == 1


@pytest.mark.also_on_gpu
def test_power_of_choice_trains_the_sites_with_the_highest_loss_on_their_training_data() -> None:
    sites = {f"site-{k}": Site(k, "wrong") for k in range(5)}
    model = Site(0).model().eval()
    model.load_state_dict(simulate(sites, rounds=0).state_dict())
    losses = {name: site.criterion(model(site.x), site.y).item() for name, site in sites.items()}

    history = simulate(sites, algorithm=PowerOfChoice(candidates=5, chosen=2), rounds=1)

    assert set(history.rounds[1].cohort) == set(sorted(losses, key=lambda name: losses[name])[-2:])
    assert history.recipe.strategy.weighting == "uniform"


@pytest.mark.parametrize("round", [2, 3])
def test_power_of_choice_draws_candidates_in_proportion_to_their_sizes(round: int) -> None:
    sizes = {"a": 10.0, "b": 30.0, "c": 60.0}
    reports = {client: {"train_loss": 1.0, "train_examples": size} for client, size in sizes.items()}
    server = Server(
        model=Tensors(), round=2, clients=tuple(sizes), asked=tuple(sizes), reports=reports, rng=random.Random(0)
    )
    algorithm = PowerOfChoice(candidates=1, chosen=1)
    algorithm.ask(server)

    server.round = round
    drawn = Counter(client for _ in range(2000) for client in algorithm.ask(server).clients or ())
    assert [drawn[client] / 2000 for client in sizes] == pytest.approx([0.1, 0.3, 0.6], abs=0.03)


def test_power_of_choice_leaves_out_sites_that_are_held_out_or_have_no_training_data() -> None:
    sites = {"a": Site(0), "b": Site(1), "held": Site(2), "tests": Site(3, trains=False)}

    def run(*hold_out: str) -> Any:
        recipe = parse_recipe({"name": "t", "task": "t", "rounds": 2, "cohort": {"hold_out": hold_out}})
        return simulate(sites, recipe, algorithm=PowerOfChoice())

    assert [round.cohort for round in run("held").rounds] == [("a", "b", "tests"), *[("a", "b")] * 3]
    with pytest.raises(OperatorError, match="chose only clients that"):
        run(*sites)
