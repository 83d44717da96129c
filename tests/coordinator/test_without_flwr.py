"""A coordinator that is installed without flwr refuses Flower strategies, and says what to do."""

import sys

import pytest

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import parse_recipe

from .harness import Agent, World, masked_round, service, start

MESSAGE = "strategy.flower needs the package flwr, .* install Murmur again with flwr"
FEDYOGI = {"flower": "fedyogi"}


@pytest.fixture(autouse=True)
def without_flwr(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "flwr", None)


def test_a_run_with_a_model_does_not_start(world: World) -> None:
    with pytest.raises(OperatorError, match=MESSAGE):
        start(world, strategy=FEDYOGI)


def test_a_run_does_not_start_by_asking_a_site_for_a_model(world: World) -> None:
    recipe = parse_recipe({"name": "t", "task": "t", "strategy": FEDYOGI})
    with pytest.raises(OperatorError, match=MESSAGE):
        service(world).start_run(recipe, None, by="admin")


@pytest.mark.matrix(at_most=1)
@pytest.mark.slow
def test_a_run_from_before_the_removal_fails_with_the_reason(world: World, agents: list[Agent]) -> None:
    run = world.start(strategy=FEDYOGI, cohort={"min": 3, "attempts": 1})
    masked_round(world, agents, [1.0, 2.0, 3.0, 2.0], [1, 1, 1, 1])
    world.tick()

    view = world.store.runs.detail(run).run
    assert view.state == "failed"
    assert "strategy.flower needs the package flwr" in view.reason
