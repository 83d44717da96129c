"""Runs that end because a metric has stopped improving, and the number of rounds in assignments."""

import pytest

from murmur.protocol.errors import OperatorError
from murmur.protocol.messages import Kind
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.tensors import Layout

from ..harness import MASKED, MODEL, PLAIN, SQLITE_IN_CI, Agent, World, masked_round, plain_round, start

pytestmark = pytest.mark.slow


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("masked", [False, True])
@SQLITE_IN_CI
def test_a_run_ends_when_its_metric_no_longer_improves(world: World, agents: list[Agent], masked: bool) -> None:
    """These agents always measure a loss of 2, so versions 1 and 2 are no better than version 0."""
    terms = MASKED if masked else PLAIN
    run = world.start(**terms, rounds=10, metrics=["loss"], stop={"patience": 2})
    for _ in range(3):
        assert world.store.runs.detail(run).run.state == "running"
        (masked_round if masked else plain_round)(world, agents, [1.0] * 4, [1] * 4)
    assert agents[0].assignment.kind is Kind.TRAIN
    (masked_round if masked else plain_round)(world, agents, [1.0] * 4, [1] * 4)
    assert agents[0].assignment.kind is Kind.EVALUATE  # the final version is evaluated, as after all rounds
    found = world.store.runs.detail(run)
    assert (found.run.state, found.run.reason) == ("finished", "no better loss in 2 rounds: 2 at version 0")
    assert [v.n for v in world.store.runs.versions(run)] == [3, 2, 1, 0]


def test_a_metric_that_no_client_measures_is_refused() -> None:
    with pytest.raises(OperatorError, match=r'stop\.metric = "auc" is not measured: add it to metrics'):
        parse_recipe({"name": "t", "task": "t", "stop": {"patience": 2, "metric": "auc"}})


def test_an_assignment_has_the_number_of_rounds(world: World, agents: list[Agent]) -> None:
    world.start(**PLAIN, rounds=7)
    world.tick()
    assert agents[0].poll().rounds == 7


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("masked", [False, True])
@pytest.mark.parametrize("layout", [MODEL, Layout(())], ids=["a model", "none"])
def test_a_run_without_rounds_only_measures(world: World, agents: list[Agent], masked: bool, layout: Layout) -> None:
    run = start(world, layout, **(MASKED if masked else PLAIN), rounds=0, metrics=["loss"], cohort={"min": 3})
    (masked_round if masked else plain_round)(world, agents, [1.0] * 4, [1] * 4)
    assert agents[0].assignment.kind is Kind.EVALUATE
    found = world.store.runs.detail(run)
    assert (found.run.state, [v.n for v in world.store.runs.versions(run)]) == ("finished", [0])
    assert [(m.version, m.name, m.value) for m in found.metrics] == [(0, "loss", 2.0)]


@pytest.mark.matrix(at_most=1)
def test_a_run_with_a_validation_metric_does_not_stop_on_test_data(world: World, agents: list[Agent]) -> None:
    """These agents measure only the test loss, which never improves."""
    run = world.start(**PLAIN, rounds=10, metrics=["loss", "validation.loss"], stop={"patience": 1})
    for _ in range(4):
        plain_round(world, agents, [1.0] * 4, [1] * 4)
    assert agents[0].assignment.kind is Kind.TRAIN and world.store.runs.detail(run).run.metric == ""
