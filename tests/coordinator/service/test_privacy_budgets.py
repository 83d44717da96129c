"""The privacy page's figures: the spent epsilon is stored, the forecast includes the remaining sums."""

import tomllib
from dataclasses import replace
from pathlib import Path

import pytest
from sqlalchemy import update

from murmur.coordinator.service.privacy_budgets import budgets, forecast
from murmur.coordinator.store import Store, tables
from murmur.privacy.dp.plan import event_of, view_of
from murmur.protocol.recipe import Recipe, parse_recipe
from murmur.protocol.views.run_lists import RunQuery

PRIVATE = """
name = "heart"
task = "t"
rounds = 10
[cohort]
min = 3
size = 3
[strategy]
weighting = "uniform"
[secure]
on = false
[dp]
mode = "central"
clip_norm = 1.0
noise_multiplier = 8.0
delta = 1e-5
"""


def epsilon(recipe: Recipe, sums: int) -> float:
    value = view_of(recipe, [replace(event_of(recipe.dp_of_round()), count=sums)]).value
    assert value is not None
    return value


def test_the_forecast_counts_sums_that_were_lost_and_one_for_each_round_that_is_left(tmp_path: Path):
    store = Store(f"sqlite:///{tmp_path / 'murmur.db'}", clock=lambda: 100.0)
    recipe = parse_recipe(tomllib.loads(PRIVATE))
    store.runs.start("run", recipe, sha256="0" * 64, size=8, by="ada")
    (fresh,) = budgets(store, RunQuery()).budgets
    assert (fresh.spent, fresh.share, fresh.mode, fresh.delta) == (None, None, "central", 1e-5)
    assert fresh.forecast == pytest.approx(epsilon(recipe, 10))

    spent = view_of(recipe, [replace(event_of(recipe.dp_of_round()), count=2)])  # sums without a version
    with store.db.write() as t:
        shown = spent.model_dump(mode="json") | {"budget": 8 * (spent.value or 0)}
        t.execute(update(tables.run).values(epsilon=shown))
    (later,) = budgets(store, RunQuery()).budgets
    run = store.runs.detail("run").run
    assert forecast(run) == later.forecast
    assert forecast(run.model_copy(update={"round": 4})) == pytest.approx(epsilon(recipe, 8))  # 2 taken, 6 left
    assert later.spent is not None and later.spent.value == spent.value
    assert later.forecast == pytest.approx(epsilon(recipe, 12))

    store.runs.stop("run", by="ada")
    (over,) = budgets(store, RunQuery()).budgets
    assert over.forecast is None and over.state == "stopped"
    store.close()
