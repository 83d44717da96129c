"""One rule decides whether lower is better, and every place that ranks values follows it."""

import csv
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
import torch

from murmur.coordinator.store import Store
from murmur.privacy.subtraction import may_show_counts
from murmur.protocol.errors import OperatorError
from murmur.protocol.metrics import lower_is_better
from murmur.protocol.recipe import Recipe, parse_recipe
from murmur.protocol.recipes.rounds import Stop
from murmur.rounds.early_stop import why_stop
from murmur.simulation import from_arrays, simulate
from murmur.simulation.central_test import CentralTest
from murmur.simulation.partitioning import iid
from murmur.simulation.run_store import RunStore
from murmur.simulation.search import search as searching
from murmur.simulation.search.space import parse_space
from murmur.simulation.search.sweep import SweepResult, rank_trials, table_csv

NAMED = {"name": "m", "task": "m"}
FALLING = [("mae", "mae"), ("gap", "gap:min")]  # a metric's name, and its entry in the recipe's metrics


def test_the_suffix_decides_then_the_recipe_then_the_name() -> None:
    assert all(map(lower_is_better, ("loss", "val_loss", "logloss", "RMSE", "test-mae", "errors", "nll", "ece:min")))
    assert not any(map(lower_is_better, ("accuracy", "f1", "lossless", "neg_log_loss", "ece", "loss:max")))
    assert lower_is_better("ece", {"ece": "min"}) and not lower_is_better("ece:max", {"ece": "min"})


def test_a_recipe_keeps_directions_apart_from_the_names_that_agents_get() -> None:
    recipe = Recipe(**NAMED, metrics=("ece:min", "gap"), stop=Stop(metric="gap:min", patience=1))
    assert (recipe.assignment_fields["metrics"], recipe.stop.metric) == (("ece", "gap"), "gap")
    assert recipe.directions == {"ece": "min", "gap": "min"}
    assert parse_recipe(recipe.model_dump(mode="json")) == recipe


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"metrics": ["ece:low"]}, "use name, name:min or name:max"),
        ({"metrics": ["ece:min"], "stop": {"metric": "ece:max"}}, "ece has both directions"),
        ({"directions": {"eec": "min"}}, "eec has a direction but is not measured"),
    ],
)
def test_a_wrong_direction_is_refused(values: dict[str, Any], message: str) -> None:
    with pytest.raises(OperatorError, match=message):
        parse_recipe(NAMED | values)


@pytest.mark.parametrize(("name", "entry"), FALLING)
def test_a_run_whose_metric_falls_continues_and_its_last_version_is_best(name: str, entry: str, tmp_path: Path) -> None:
    x = torch.randn(200, 3, generator=torch.Generator().manual_seed(0))
    clients = from_arrays(
        x,
        x.sum(1, keepdim=True),
        lambda: torch.nn.Linear(3, 1),
        by=iid(200, 4),
        criterion=torch.nn.MSELoss(),
        metrics=lambda output, target: {name: ((output - target).abs().sum(), len(target))},
        test=0.2,
    )
    recipe = parse_recipe(NAMED | {"rounds": 4, "metrics": [entry], "stop": {"metric": name, "patience": 1}})
    test, store = CentralTest(clients=1, metric=name, patience=1), RunStore(tmp_path)
    history = simulate(clients, recipe, test=test, store=store, backend="sequential")
    assert (len(history.rounds), history.ended) == (4, "")
    store.close()
    stored = Store(f"sqlite:///{tmp_path / 'murmur.db'}", clock=time.time)
    try:
        (run,) = stored.runs.all()
        best = stored.runs.best_of(run)
    finally:
        stored.close()
    assert best is not None and (best.metric, best.n) == (name, 4)


@pytest.mark.parametrize(("name", "entry"), FALLING)
def test_a_sweep_ranks_the_lowest_first(name: str, entry: str) -> None:
    recipe = parse_recipe(NAMED | {"metrics": [entry]}).model_dump(mode="json")
    trials = [SweepResult(params={}, history={"recipe": recipe, "versions": [{name: value}]}) for value in (2, 1, 3)]
    assert [trial.final[name] for trial in rank_trials(trials, name)] == [1, 2, 3]
    assert rank_trials(trials, f"{name}:max")[0].final[name] == 3


def test_a_sweeps_table_has_no_formulas() -> None:
    row = next(csv.DictReader(table_csv([SweepResult(params={"seed": -1}, reason="=1+1")]).splitlines()))
    assert (row["seed"], row["reason"]) == ("-1", "'=1+1")


class RateAsMetric:
    def cost(self, recipe: Recipe) -> dict[str, Any]:
        return {}

    def run(self, attempt: searching.RunningTrial) -> Mapping[str, float]:
        return dict.fromkeys(attempt.recipe.metrics, attempt.recipe.train.lr)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "entry"), FALLING)
def test_a_search_minimizes_unless_it_was_stored_with_the_other_direction(
    name: str, entry: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def best(folder: str) -> tuple[str, float | None]:
        space, base = parse_space({"train.lr": [0.1, 0.2]}, NAMED | {"metrics": [entry]})
        done = searching.search(base, space, RateAsMetric(), folder=tmp_path / folder, metric=name)
        return done.direction, done.best and done.best.value

    assert best("new") == ("minimize", 0.1)
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(searching, "lower_is_better", lambda *_: False)
        best("stored")
    assert best("stored") == ("maximize", 0.2)
    assert f"continues to maximize {name}" in caplog.text


def test_early_stopping_says_when_it_has_guessed_the_direction() -> None:
    falling = [(0, 3.0), (1, 2.0), (2, 1.0)]
    assert why_stop("gap", 2, falling).endswith("3 at version 0. If lower is better, add :min to its name")
    assert why_stop("gap:max", 2, falling) == "no better gap in 2 rounds: 3 at version 0"
    assert why_stop("val_auc", 2, falling) == "no better val_auc in 2 rounds: 3 at version 0"


@pytest.mark.parametrize(
    ("sites", "first", "shown"),
    [
        ("abcd", False, True),
        ("abc", True, False),
        ("abce", True, False),
        ("abcdefg", True, True),
        ("efg", False, False),
    ],
)
def test_counts_are_shown_for_known_sites_or_for_a_new_run_that_differs_by_three(sites: str, first: bool, shown: bool):
    assert may_show_counts(tuple(sites), [tuple("abcd")], first=first) == shown
