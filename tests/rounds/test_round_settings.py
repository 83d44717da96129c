"""The learning rate of each round."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from murmur import Algorithm, Ask, Server
from murmur.aggregation.algorithm.installed import installed, make
from murmur.protocol.algorithms import RoundPlan
from murmur.protocol.recipe import Recipe, parse_recipe
from murmur.protocol.recipes.training import Train
from murmur.rounds.round_settings import SMALLEST_LR, train_of_round
from murmur.simulation import Federation, from_arrays, simulate
from murmur.simulation.partitioning import iid
from tests.coordinator.harness import World, plain_round


def recipe(train: dict[str, Any], **values: Any) -> Recipe:
    return parse_recipe({"name": "t", "task": "t", "rounds": 4, "train": {"lr": 1.0} | train} | values)


def clients() -> Federation:
    x = torch.arange(48.0).sin().reshape(24, 2)
    return from_arrays(x, (x[:, 0] > 0).long(), lambda: nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2)), by=iid(24, 3))


@pytest.mark.parametrize(
    ("train", "name", "rates"),
    [
        ({"lr_decay": 0.5}, "fedavg", [1, 1, 0.5, 0.25, 0.125, 0.125]),
        ({"lr_decay": 0.1, "lr_decay_after": [1, 3]}, "fedavg", [1, 1, 0.1, 0.1, 0.01, 0.01]),
        ({"lr_decay": 1e-9}, "fedavg", [1, 1, 1e-9, SMALLEST_LR, SMALLEST_LR, SMALLEST_LR]),
        ({"schedule": "linear"}, "scaffold", [1, 1, 0.75, 0.5, 0.25, 0.25]),
        ({"schedule": "cosine", "warmup": 0.5}, "fednova", [0.5, 0.5, 1, 1, 0.5, 0.5]),
    ],
)
def test_clients_only_see_the_rate_of_their_round(train: dict[str, Any], name: str, rates: list[float]) -> None:
    run = recipe(train, strategy={"name": name})
    for round, rate in enumerate(rates):  # from the first model to the final evaluation
        planned = train_of_round(run, RoundPlan(), round)
        assert planned.lr == pytest.approx(rate)
        assert planned.model_dump() == Train(lr=planned.lr).model_dump()


def test_a_schedule_over_steps_is_left_to_the_clients() -> None:
    run = recipe({"schedule": "cosine"})
    assert train_of_round(run, RoundPlan(), 3) is run.train


def test_runs_that_differ_only_in_their_decay_repeat_their_first_round() -> None:
    assert recipe({"lr_decay": 0.5}).repeats(recipe({}))


def test_an_algorithms_rate_decays_with_the_training_rounds() -> None:
    plan = RoundPlan(train={"lr": 0.4}, rounds_measured=3)
    assert train_of_round(recipe({"lr_decay": 0.5}), plan, 6).lr == 0.1


@pytest.mark.slow
def test_real_clients_get_the_rate_of_their_round(tmp_path: Path) -> None:
    world = World(tmp_path)
    agents = [world.agent(f"c{n}") for n in range(3)]
    world.start(secure={"on": False}, rounds=2, train={"lr": 0.4, "lr_decay": 0.5})
    for rate, run_lr in ((0.4, 0), (0.2, 0.4)):
        plain_round(world, agents, [1.0] * 3, [1.0] * 3)
        assert agents[0].assignment.train == Train(lr=rate)
        assert [agent.assignment.run_lr for agent in agents] == [run_lr] * 3
    world.store.close()


@pytest.mark.slow
def test_rounds_that_only_measure_do_not_advance_the_schedule() -> None:
    class SometimesMeasures(Algorithm):
        def ask(self, server: Server) -> Ask:
            return Ask(measure=server.round in (1, 3, 4))

    train = {"lr": 0.5, "lr_decay": 0.5}
    plain = simulate(clients(), rounds=3, train=train, backend="vectorized")
    measuring = simulate(clients(), rounds=6, train=train, algorithm=SometimesMeasures(), backend="sequential")
    torch.testing.assert_close(measuring.state_dict(), plain.state_dict())


@pytest.mark.matrix(at_most=2)
@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["fedavg", "fedprox", "scaffold", "fednova", "fedadagrad", "feddyn", "ditto", "power_of_choice"]
)
def test_included_algorithms_follow_the_schedule(name: str) -> None:
    def second_version(**train: float) -> dict[str, torch.Tensor]:
        algorithm = make(installed({})[name], {})
        return simulate(clients(), rounds=2, algorithm=algorithm, train={"lr": 0.5, **train}).state_dict()

    assert not torch.allclose(second_version(lr_decay=0.1)["0.weight"], second_version()["0.weight"])
