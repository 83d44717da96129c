"""Starting runs: a repeated masked run gets a new seed, and what no client could run is refused at once."""

from pathlib import Path
from typing import Any

import pytest
from fastapi import FastAPI
from sqlalchemy import insert

from murmur.aggregation.optimizers import build, names
from murmur.client import Access, Client
from murmur.coordinator.store import tables
from murmur.protocol.errors import OperatorError
from murmur.protocol.optimizers import OPTIMIZERS
from murmur.protocol.views import Track

from ..harness import World, start
from ..http_agents import caller


@pytest.fixture
def small(tmp_path: Path) -> World:
    return World(tmp_path)


def seed(world: World, **recipe: Any) -> int:
    return world.store.runs.recipe(start(world, **recipe)).seed


def test_a_repeated_masked_run_gets_a_new_seed_unless_one_is_given(small: World) -> None:
    assert seed(small) == 0
    again = seed(small, name="again", rounds=20)
    assert again != 0 != seed(small) != again
    assert seed(small, seed=0) == 0
    assert seed(small, train={"lr": 0.5}) == 0  # other updates
    assert [seed(small, secure={"on": False}) for _ in range(2)] == [0, 0]


@pytest.mark.slow
def test_a_run_is_cloned_over_the_api_with_another_seed(app: FastAPI) -> None:
    client = Client(Access(url="https://host", token=""))
    client._http = caller(app, "ada", "admin")  # pyright: ignore[reportPrivateUsage]
    masked = client.clone_run("run", secure__on=True, strategy__max_weight=8)
    first, clone = client.run(masked).run.recipe, client.run(client.clone_run(masked, rounds=7)).run.recipe
    assert clone == first.model_copy(update={"seed": clone.seed, "rounds": 7}) and clone.seed != first.seed
    assert client.versions(masked)[0].sha256 == client.versions("run")[0].sha256
    assert client.run(client.clone_run(masked, seed=5)).run.recipe.seed == 5


@pytest.mark.parametrize(
    ("recipe", "said"),
    [
        ({"task": "hart"}, "no client has the task 'hart'; did you mean heart?"),
        ({"train": {"optimizer": "Admw"}}, "train.optimizer: torch.optim has no 'Admw' .* did you mean AdamW or Adam"),
        (
            {"train": {"optimizer_options": {"momentun": 0.9}}},
            "train.optimizer_options: torch.optim.SGD has no option 'momentun'; did you mean momentum?",
        ),
        ({"strategy": {"server": "Adom"}}, "strategy.server: torch.optim has no 'Adom'"),
    ],
)
def test_what_no_client_could_run_is_refused_at_once(small: World, recipe: dict[str, Any], said: str) -> None:
    start(small, task="later")  # nobody is there yet
    small.agent("a")
    row = {"id": "b", "public_key": b"k" * 32, "state": "active", "info": {"tasks": ["heart"]}, "created_at": 0.0}
    with small.store.db.write() as t:
        t.execute(insert(tables.client).values(**row))
    with pytest.raises(OperatorError, match=said):
        start(small, **recipe)


def test_the_optimizers_and_their_options_are_those_of_torch() -> None:
    import torch

    assert set(names()) <= set(OPTIMIZERS)
    for name, options in OPTIMIZERS.items():
        parameters = [torch.nn.Parameter(torch.zeros(2, 2))]
        with pytest.raises(OperatorError, match="; there are ") as caught:
            build(name, parameters, 0.1, {"____": 1.0})
        assert caught.value.detail.partition("; there are ")[2].split(", ") == sorted(options)


def test_only_clients_with_the_task_are_asked_and_counted(small: World) -> None:
    agents = [small.agent(name) for name in "abcd"]
    with small.store.db.write() as t:
        t.execute(tables.client.update().where(tables.client.c.id == "d").values(info={"tasks": ["heart"]}))
    run = start(small, cohort={"min": 4})
    small.conductor.tick()
    current = small.store.runs.detail(run).current
    assert current is not None
    assert current.reason == "3 sites are online with the task t, 4 are needed"
    run = start(small, cohort={"min": 3})
    small.conductor.tick()
    assert [agent.poll() is not None for agent in agents] == [True, True, True, False]


def test_a_failure_of_all_clients_counts_against_none(small: World) -> None:
    run = small.start(rounds=1, secure={"on": False})
    states = [("failed", "failed", "offered"), ("counted", "failed", "failed"), ("failed", "dropped", "working")]
    with small.store.db.write() as t:
        for name in "abc":
            row = {"id": name, "public_key": name.encode() * 32, "state": "active", "info": {}, "created_at": 0.0}
            t.execute(insert(tables.client).values(**row))
        for n, of_clients in enumerate(states, 2):
            t.execute(insert(tables.round_).values(run=run, n=n, kind="train", attempt=1, opened_at=0.0))
            opened = {"run": run, "round": n, "n": 1, "state": "selecting", "opened_at": 0.0, "state_at": 0.0}
            t.execute(insert(tables.attempt).values(**opened))
            for name, state in zip("abc", of_clients, strict=True):
                part = {"id": f"{n}{name}", "run": run, "round": n, "attempt": 1, "client": name, "state": state}
                t.execute(insert(tables.assignment).values(**part, offered_at=0.0, progress_at=0.0))
    assert small.store.records.all() == {"a": Track(done=1, lost=1), "b": Track(lost=2), "c": Track(lost=1)}
