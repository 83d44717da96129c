"""A run starts before its sites have reported a Flower app that asks for noise."""

from typing import Any

import pytest
from sqlalchemy import update

from murmur.coordinator.store.tables import client
from murmur.protocol.flower_apps import AppRun, Noise, Rule, Sampling
from murmur.protocol.reasons import Why
from murmur.protocol.recipe import Recipe, parse_recipe
from murmur.protocol.recipes.choices import Choices, request_values
from murmur.protocol.recipes.clones import cloned_recipe
from murmur.protocol.recipes.profile import TaskProfile
from murmur.protocol.recipes.resolve import resolve

from ..harness import INFO, SQLITE_IN_CI, Agent, World, service

pytestmark = [pytest.mark.slow, SQLITE_IN_CI]
WITHOUT_NOISE = AppRun(strategy="FedAvg", rule=Rule(), sampling=Sampling())
PRIVATE = WITHOUT_NOISE.model_copy(update={"noise": Noise(clip_norm=0.5, mean_sd=0.5, clients=4)})
RECIPE = {"name": "t", "task": "t"}
FOR_NOISE = RECIPE | {"cohort": {"size": 4}, "strategy": {"weighting": "uniform"}}


@pytest.fixture(autouse=True)
def only_enrolled(world: World, agents: list[Agent]) -> None:
    """The agents have not reported their apps yet."""
    with world.store.db.write() as transaction:
        transaction.execute(update(client).values(info={"tasks": ["t"]}))


def start(world: World, recipe: Recipe) -> str:
    return service(world).start_run(parse_recipe(request_values(recipe)), None, by="ada")


def any_gets_work(world: World, agents: list[Agent]) -> bool:
    for agent in agents:
        agent.info = INFO.model_copy(update={"apps": {"t": PRIVATE}})
        agent.announce(create_models=True)
    world.tick()
    assignments = [assignment for agent in agents if (assignment := agent.poll())]
    return bool(assignments)


@pytest.mark.parametrize(
    ("values", "trains"),
    [
        (RECIPE, False),
        (parse_recipe(RECIPE).model_dump(), False),
        (resolve(Choices(chosen=RECIPE), TaskProfile(app=WITHOUT_NOISE), sites=4).recipe.model_dump(), False),
        (FOR_NOISE | {"dp": {"mode": "central"}}, False),
        (FOR_NOISE | {"dp": {"mode": "central", "noise_multiplier": 1.0}}, True),
        (RECIPE | {"dp": {"mode": "off"}}, True),
    ],
    ids=["defaults", "stored", "other copy", "default noise", "chosen noise", "chosen off"],
)
def test_sites_train_with_less_noise_only_by_choice(world: World, agents: list[Agent], values: Any, trains: bool):
    start(world, parse_recipe(values))
    assert any_gets_work(world, agents) == trains
    reasons = [wait.why.code for wait in service(world).clients()[0].waits]
    assert (Why.APP_NEEDS_NOISE in reasons) != trains


def test_a_new_run_takes_the_noise(world: World, agents: list[Agent]):
    start(world, parse_recipe(RECIPE))
    assert not any_gets_work(world, agents)
    dp = world.store.runs.recipe(start(world, parse_recipe(RECIPE))).dp
    assert (dp.mode, dp.clip_norm, dp.noise_multiplier) == ("central", 0.5, 2.0)
    assert any_gets_work(world, agents)


@pytest.mark.parametrize("choice", [{"dp__mode": "off"}, {"dp__replaces_app": True}])
def test_a_clone_takes_the_noise_as_a_new_run_does(world: World, agents: list[Agent], choice: dict[str, Any]):
    original = world.store.runs.view(start(world, parse_recipe(RECIPE)))
    assert not any_gets_work(world, agents)
    assert service(world).preview(cloned_recipe(original, {}), None).recipe.dp.mode == "central"
    start(world, cloned_recipe(original, choice))
    assert any_gets_work(world, agents)
