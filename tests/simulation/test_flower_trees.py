"""An XGBoost app with Flower's own strategies and with fedxgb."""

import importlib
import json
import os
from pathlib import Path
from typing import Any

import numpy as np
import pytest

os.environ["FLWR_TELEMETRY_ENABLED"] = "0"

from flower_reference import LocalGrid

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import parse_recipe
from murmur.simulation import History, simulate

pytestmark = pytest.mark.slow

APP = Path(__file__).parents[1] / "engine" / "flower" / "xgboost_app"


@pytest.fixture(autouse=True)
def app(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.syspath_prepend(APP)
    return importlib.import_module("boosting")


def run(config: dict[str, Any], **values: Any) -> History:
    given = {"name": "t", "task": "t", "rounds": 4, "metrics": ["trees"], "strategy": {}, "secure": {"on": False}}
    return simulate(
        f"flower:{APP}", parse_recipe(given | values), clients=3, options={"run_config": config}, secure=None
    )


@pytest.mark.release
@pytest.mark.parametrize(("cyclic", "trees"), [(False, 12), (True, 4)])
def test_the_trees_are_those_of_flowers_strategy(app: Any, monkeypatch: pytest.MonkeyPatch, cyclic: bool, trees: int):
    monkeypatch.setattr("random.sample", lambda nodes, count: nodes[:count])  # Flower's order of turns
    grid = LocalGrid(app.client, 3, {"cyclic": cyclic, "classes": 2, "local-epochs": 1})
    theirs, ours = app.main(grid, grid.contexts[2]).arrays["0"], run({"cyclic": cyclic})
    assert json.loads(ours.state_dict()["0"].numpy().tobytes()) == json.loads(theirs.numpy().tobytes())
    assert ours.final == {"trees": trees}


def test_bagging_keeps_the_trees_of_all_classes_and_epochs(app: Any):
    model = app.booster(run({"classes": 3}, rounds=1, train={"epochs": 2}).state_dict()["0"])
    rows = app.rows(9, 3)
    alone = sum(app.boost(None, site, 3, 2).predict(rows, output_margin=True) - 0.5 for site in range(3))
    np.testing.assert_allclose(model.predict(rows, output_margin=True) - 0.5, alone, atol=1e-6)


@pytest.mark.matrix(at_most=3)
@pytest.mark.parametrize(
    ("config", "values", "words"),
    [
        ({}, {"secure": {"on": True}}, "set secure.on = false"),
        ({}, {"strategy": {"name": "fedavg"}}, 'need strategy.name = "fedxgb"'),
        ({}, {"strategy": {"name": "fedxgb", "options": {"max_bytes": 100}}}, "raise max_bytes"),
        ({}, {"strategy": {"name": "fedxgb", "options": {"cyclic": True}}}, "set cyclic = false"),
        ({"cyclic": True}, {"strategy": {"name": "fedxgb", "options": {"cyclic": False}}}, "set cyclic = true"),
        ({"format": "ubj"}, {}, "client-0 has no gbtree model"),
    ],
)
def test_what_does_not_fit_is_refused_with_advice(config: dict[str, Any], values: dict[str, Any], words: str):
    with pytest.raises(OperatorError, match=words):
        run(config, **values)
