"""The metrics in a Flower app's reply."""

import math
from types import SimpleNamespace
from typing import Any

import pytest

from murmur.engine.flower.reply import read_metrics


@pytest.mark.parametrize("auc", [math.nan, math.inf])
def test_a_site_is_left_out_of_a_metric_that_is_not_finite(auc: float):
    records = {"metrics": {"num-examples": 20, "eval_loss": 0.5, "auc": auc}}
    reply: Any = SimpleNamespace(content=SimpleNamespace(metric_records=records))
    assert read_metrics(reply, "evaluate", "num-examples") == (20, {"eval_loss": (10, 20), "auc": (0, 0)})
