"""A running variance stays between the clients' values, and never falls below zero."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from murmur import simulate
from murmur.aggregation.flower.replies import Reply
from murmur.algorithms.decaying_rate import DecayingRate
from murmur.protocol.errors import BadUpdate
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.tensors import Layout, TensorSpec, map_file, write_file
from murmur.rounds.steps import Mean, step

pytestmark = pytest.mark.slow

ROWS = 8


class Scaled:
    """A round is one step, after which the variance is that of the inputs: `scale` squared."""

    criterion = nn.MSELoss()

    def __init__(self, scale: float, first_variance: float = 1.0) -> None:
        x = torch.arange(float(ROWS))[:, None]
        self.x = scale * x / x.std()
        self.first_variance = first_variance

    def model(self) -> nn.Module:
        norm: Any = nn.BatchNorm1d(1, momentum=1.0)
        norm.running_var.fill_(self.first_variance)
        norm.register_buffer("mask", torch.tensor([0.0, -torch.inf]))
        return norm

    def data(self, split: str) -> TensorDataset:
        return TensorDataset(self.x, self.x)


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("exponent", [0, 0.5])
@pytest.mark.parametrize("size", [1, 2])
def test_asynchronous_rounds_average_the_statistics_that_clients_reached(
    tmp_path: Path, size: int, exponent: float
) -> None:
    """All clients start with version 0, and deliver in the order of their names."""
    scales = {"a": 0.1, "b": 0.2, "c": 0.3}
    trace = tmp_path / "trace.csv"
    trace.write_text("client,examples_per_s,online\na,1,always\nb,0.8,always\nc,0.6,always")
    world = {"trace": str(trace), "buffered": {"size": size, "exponent": exponent}}

    history = simulate({name: Scaled(scale) for name, scale in scales.items()}, rounds=2, world=world)

    # Version 2 is from b alone, one version late. With a size of 2, it is from c, which is late, and from a.
    assert history.rounds[1].cohort == (("b",) if size == 1 else ("a", "c"))
    discount = 2**-exponent
    expected = 0.2**2 if size == 1 else (0.1**2 + discount * 0.3**2) / (1 + discount)
    state = history.state_dict()
    assert float(state["running_var"]) == pytest.approx(expected, rel=1e-4)
    assert int(state["num_batches_tracked"]) == (1 if size == 1 else 1 + round(1 / (1 + discount)))
    assert state["mask"].tolist() == [0, -torch.inf]


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize(
    "settings",
    [{}, {"strategy": {"combine": "median"}}, {"strategy": {"server": "Adam"}}, {"algorithm": DecayingRate()}],
    ids=["mean", "median", "server optimizer", "algorithm"],
)
def test_a_change_that_is_rounded_to_bf16_leaves_no_negative_variance(settings: dict[str, Any]) -> None:
    """The change from 0.999 to 1e-6 is rounded to -1."""
    clients = [Scaled(1e-3, first_variance=0.999) for _ in range(3)]
    history = simulate(clients, rounds=1, train={"wire": "bf16"}, **settings)
    assert float(history.state_dict()["running_var"]) == 0
    assert np.isfinite(history.final["loss"])


@pytest.mark.parametrize(("change", "is_refused"), [(-1.001, False), (-1.5, True)])
def test_a_flower_strategy_may_overshoot_a_variance_only_by_rounding(
    tmp_path: Path, change: float, is_refused: bool
) -> None:
    pytest.importorskip("flwr")
    name = "norm.running_var"
    layout = Layout((TensorSpec(name, "F32", (1,)),), frozenset({name}))
    old, new = tmp_path / "old", tmp_path / "new"
    write_file(old, {name: np.ones(1, np.float32)}, layout)
    recipe = parse_recipe({"name": "t", "task": "t", "secure": {"on": False}, "strategy": {"flower": "fedmedian"}})
    reply = Reply(client="a", weight=1, metrics={}, update=lambda _: np.full(1, change, np.float32))
    arguments = (Mean(replies=(reply,), metrics={}), recipe, layout, old, None, new, tmp_path / "state")

    if is_refused:
        with pytest.raises(BadUpdate, match=r"makes the variance 'norm\.running_var' negative"):
            step(*arguments, summed=1, round=1)
    else:
        step(*arguments, summed=1, round=1)
        assert map_file(new, layout)[name] == 0
