"""The arguments of `simulate` are enough for every setting, and a simulation refuses what agents refuse."""

from typing import Any

import pytest

import tasks
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.recipes.privacy import Dp
from murmur.simulation import simulate

pytestmark = pytest.mark.slow

COLLUDERS = {"secure": "ideal", "strategy": {"weighting": "uniform"}, "dp": Dp(mode="distributed", colluders=4)}


@pytest.mark.release
@pytest.mark.parametrize(
    ("settings", "refusal"),
    [
        ({"strategy": {"combine": "krum", "byzantine": 1}}, "krum needs 5"),
        ({"strategy": {"combine": "krum", "selected": 5}}, "krum needs 5"),
        (COLLUDERS, "distributed noise needs 5"),
    ],
)
def test_the_smallest_cohort_follows_from_the_settings(settings: dict[str, Any], refusal: str) -> None:
    with pytest.raises(OperatorError, match=f"4 clients in a round: {refusal}. Use more clients"):
        simulate(tasks.lines(clients=4), rounds=1, **settings)
    assert simulate(tasks.lines(clients=5), rounds=1, **settings).recipe.cohort.min == 5


def test_a_mistake_in_a_strategy_has_its_key() -> None:
    with pytest.raises(OperatorError, match=r"strategy\.byzantin.*byzantine"):
        simulate(tasks.lines(), strategy={"byzantin": 1})


@pytest.mark.release
@pytest.mark.parametrize(
    ("parallel", "settings", "refusal"),
    [
        ({"activation_checkpoint": True}, {"dp": {"mode": "local"}}, "without activation_checkpoint"),
        ({"shard": 2}, {"dp": {"mode": "local"}}, "use only parallel.data"),
        ({"shard": 2}, {"strategy": {"name": "scaffold"}}, "needs the whole model"),
        ({"shard": 2}, {"strategy": {"name": "feddyn"}}, "needs the whole model"),
        ({"tensor": 2}, {"train": {"keep_zeros": True}}, "needs the whole model"),
        ({"pipeline": 2}, {"train": {"keep_optimizer": True}}, "need the whole model"),
    ],
)
def test_a_parallel_plan_that_agents_refuse_is_refused(
    parallel: dict[str, Any], settings: dict[str, Any], refusal: str
) -> None:
    values = {"name": "t", "task": "t", "rounds": 1} | settings
    with pytest.raises(OperatorError, match=refusal):
        simulate(tasks.lines(), parse_recipe(values | {"parallel": parallel}))
    assert simulate(tasks.lines(), parse_recipe(values | {"parallel": {"data": 2}})).rounds


def test_a_plan_for_the_gpus_of_the_sites_can_be_simulated_without_one() -> None:
    recipe = parse_recipe({"name": "t", "task": "t", "rounds": 1, "parallel": {"shard": 2, "offload": True}})
    assert simulate(tasks.lines(), recipe).rounds
