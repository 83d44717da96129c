"""Runs with an installed algorithm: selection of clients, plans of rounds, and the end."""

from pathlib import Path

import numpy as np
import pytest

from murmur.aggregation.algorithm.installed import INCLUDED_ALGORITHMS, digest
from murmur.coordinator.core.algorithms import Algorithms, begin
from murmur.protocol.errors import OperatorError
from murmur.protocol.messages import Total
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.tensors import Layout, TensorSpec, write_file

from ..harness import ALGORITHMS, Agent, World, plain_round

pytestmark = pytest.mark.slow

PLAIN = {"on": False}
FEDDYN = {"feddyn": digest(str(INCLUDED_ALGORITHMS / "feddyn.py"))}
POWER_OF_CHOICE = {"power_of_choice": digest(str(INCLUDED_ALGORITHMS / "power_of_choice.py"))}


@pytest.fixture
def world(tmp_path: Path) -> World:
    return World(tmp_path)


def agents(world: World, count: int, algorithms: dict[str, str] | None = None) -> list[Agent]:
    found = [world.agent(f"c{n}") for n in range(count)]
    for agent in found:
        agent.install(algorithms or {})
    return found


def test_only_clients_with_the_same_file_are_asked(world: World) -> None:
    able, other = agents(world, 3, FEDDYN), world.agent("other")
    other.install({"feddyn": "0" * 64})
    run = world.start(secure=PLAIN, strategy={"name": "feddyn"})
    world.tick()
    assert other.poll() is None
    told = [agent.poll() for agent in able]
    assert all(a is not None and a.custom is not None and a.custom.name == "feddyn" for a in told)
    assert world.store.runs.detail(run).run.recipe.strategy.weighting == "uniform"


def test_a_run_waits_for_clients_that_have_its_algorithm(world: World) -> None:
    agents(world, 3)
    run = world.start(secure=PLAIN, strategy={"name": "feddyn"})
    world.tick()
    current = world.store.runs.detail(run).current
    assert current is not None and current.reason.startswith("0 sites are online with the algorithm feddyn (")


def test_rounds_that_only_measure_leave_the_model_as_it_is(world: World) -> None:
    clients = agents(world, 4, POWER_OF_CHOICE)
    options = {"candidates": 4, "chosen": 2}  # fewer than cohort.min
    run = world.start(secure=PLAIN, rounds=2, strategy={"name": "power_of_choice", "options": options})
    world.tick()
    for n, agent in enumerate(clients):
        assert agent.poll() is not None
        agent.send(Layout(()).header(), weight=0.0, metrics={"train_loss": Total(sum=10.0 * n, count=10)})
    world.tick()
    first = world.store.runs.versions(run)
    assert [v.n for v in first] == [1, 0] and first[0].sha256 == first[1].sha256
    asked = [agent for agent in clients if agent.poll() is not None]
    assert asked == clients[2:]  # those with the highest loss
    for agent in asked:
        agent.upload_plain(1.0, 1.0)
    world.tick()
    assert np.all(world.model(run)["w"] == 1)


def measure(clients: list[Agent], loss: float) -> None:
    """Let the clients that are asked report a loss, without an update."""
    metrics = {name: Total(sum=10 * loss, count=10) for name in ("loss", "train_loss")}
    for agent in clients:
        if agent.poll() is not None:
            agent.send(Layout(()).header(), weight=0.0, metrics=metrics)


@pytest.mark.matrix(at_most=2)
@pytest.mark.parametrize(
    ("stop", "trained", "reason"),
    [
        ({}, 3, ""),
        ({"target": 2}, 1, "loss reached its target of 2: 2 at version 2"),
        ({"patience": 1}, 2, "no better loss in 1 rounds: 2 at version 2"),
    ],
)
def test_rounds_that_only_measure_are_not_counted(
    world: World, stop: dict[str, int], trained: int, reason: str
) -> None:
    clients = agents(world, 3, POWER_OF_CHOICE)
    strategy = {"name": "power_of_choice", "options": {"candidates": 3, "chosen": 3}}
    run = world.start(secure=PLAIN, rounds=3, strategy=strategy, stop=stop)
    for loss in (3.0, 2.0, 2.5)[: trained + 1]:
        world.tick()
        measure(clients, loss)
        world.tick()
        if world.store.runs.view(run).round < trained:
            for agent in clients:
                assert agent.poll() is not None
                agent.upload_plain(1.0, 1.0)

    world.tick()
    measure(clients, 2.5)  # the final evaluation
    world.tick()
    view = world.store.runs.view(run)
    assert (view.state, view.round, view.rounds, view.reason) == ("finished", trained, 3, reason)


def test_settings_of_a_round_reach_its_clients(world: World) -> None:
    clients = agents(world, 3)
    world.start(secure=PLAIN, rounds=3, strategy={"name": "decaying_rate", "options": {"lr": 0.4, "halve_every": 1}})
    rates: list[float] = []
    for _ in range(3):
        plain_round(world, clients, [1.0] * 3, [1.0] * 3)
        rates.append(clients[0].assignment.train.lr)
    assert rates == [0.4, 0.2, 0.1]


def test_a_step_that_never_ends_is_stopped(world: World) -> None:
    clients = agents(world, 3)
    world.conductor._summer.algorithms = Algorithms(files=ALGORITHMS, limit_s=0.5)  # pyright: ignore
    run = world.start(secure=PLAIN, strategy={"name": "endless"}, cohort={"min": 3, "attempts": 1})
    plain_round(world, clients, [1.0] * 3, [1.0] * 3)
    view = world.store.runs.detail(run).run
    assert view.state == "failed" and "'endless' took longer than 0.5 s" in view.reason


def test_a_run_without_a_model_ends_with_its_algorithm(world: World) -> None:
    with world.blobs.new() as path:
        write_file(path, {}, Layout(()))
        empty = world.blobs.adopt(path)
    recipe = parse_recipe({"name": "t", "task": "t", "rounds": 9, "strategy": {"name": "counted"}})
    begun = begin(recipe, empty, ("c0", "c1", "c2"), world.blobs, Algorithms(files=ALGORITHMS))
    assert not begun.plan.trains and begun.plan.custom is not None
    assert begun.plan.custom.upload(Layout(())).update().tensors == (TensorSpec("count", "I64", (2,)),)


def test_what_a_coordinator_does_not_have_cannot_be_run(world: World) -> None:
    with pytest.raises(OperatorError, match=r"has no algorithm 'feddin'.*\[coordinator.algorithms\]"):
        world.start(secure=PLAIN, strategy={"name": "feddin"})
    with pytest.raises(OperatorError, match=r"has revision 1 of feddyn .* another revision or file .000000000000…"):
        world.start(secure=PLAIN, strategy={"name": "feddyn", "sha256": "0" * 64})
    with pytest.raises(OperatorError, match="feddyn has its own server step"):
        world.start(secure=PLAIN, strategy={"name": "feddyn", "server": "Adam"})
    with pytest.raises(OperatorError, match="FedDyn has no option 'beta'; it has: alpha"):
        world.start(secure=PLAIN, strategy={"name": "feddyn", "options": {"beta": 1}})


def test_a_client_learns_which_of_its_rounds_counted(world: World) -> None:
    clients = agents(world, 3, FEDDYN)
    world.start(secure=PLAIN, rounds=3, strategy={"name": "feddyn"})
    known: list[int | None] = []
    for _ in range(3):
        plain_round(world, clients, [1.0] * 3, [1.0] * 3)
        known.append(clients[0].assignment.state_round)
    assert known == [0, 1, 2]


def test_only_the_clients_that_a_recipe_names_are_asked(world: World) -> None:
    found = agents(world, 5)
    run = world.start(secure=PLAIN, cohort={"min": 3, "clients": ["c0", "c2", "c4"]})
    world.tick()
    assert [agent.poll() is not None for agent in found] == [True, False, True, False, True]
    current = world.store.runs.detail(run).current
    assert current is not None and [a.client for a in current.assignments] == ["c0", "c2", "c4"]
