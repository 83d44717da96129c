"""`auto` equals a plain loop, and reaches the optimum of the pooled data."""

from pathlib import Path

import pytest
import torch
from torch import nn

import murmur
from murmur import simulate
from murmur.simulation.worlds.settings import World
from tests.auto import ROUNDS, SIZES, TRAIN, Line, plain_auto
from tests.scripts import largest_difference

SETTINGS = {"strategy": {"name": "auto"}, "train": TRAIN, "rounds": ROUNDS}


def sites(task: type[Line] = Line) -> dict[str, Line]:
    return {f"site-{site}": task(site) for site in range(len(SIZES))}


@pytest.mark.parametrize(
    "way", [{}, {"secure": True}, pytest.param({"backend": "processes", "workers": 2}, marks=pytest.mark.slow)]
)
def test_a_task_equals_a_plain_loop_and_its_versions_are_ordinary_models(way: dict, caplog):
    history = simulate(sites(), **SETTINGS, **way)
    assert largest_difference(history.state_dict(), plain_auto()) < 1e-5
    assert b"control/" not in history.model.read_bytes()
    assert not caplog.text


def test_an_interrupted_run_continues(tmp_path: Path):
    def interrupt(_) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        simulate(sites(), store=tmp_path, on_round=interrupt, **SETTINGS)
    resumed = simulate(sites(), store=tmp_path, resume=murmur.interrupted_history().run, **SETTINGS)
    assert largest_difference(resumed.state_dict(), plain_auto()) < 1e-5


class Mean(Line):
    """Its bias estimates the mean target, which is 0."""

    def data(self, split: str):
        examples = super().data(split)
        examples.tensors[0].zero_()
        return examples


@pytest.mark.parametrize("world", [None, World(dropout=0.15)])
def test_a_large_site_does_not_count_twice(world: World | None):
    settings = {"train": {"batch_size": 8, "lr": 0.02}, "rounds": 16, "world": world}
    assert simulate(sites(Mean), **settings).state_dict()["bias"] < -0.4
    assert abs(simulate(sites(Mean), strategy={"name": "auto"}, **settings).state_dict()["bias"]) < 0.15


class Normalized(Line):
    def model(self) -> nn.Module:
        return nn.BatchNorm1d(1)


def test_counts_are_those_of_one_pass_so_that_they_show_no_sites_size():
    history = simulate(sites(Normalized), **SETTINGS)
    fedavg = simulate(sites(Normalized), **SETTINGS | {"strategy": None})
    assert [round.trained for round in history.rounds] == [sum(SIZES)] * ROUNDS
    assert torch.equal(history.state_dict()["num_batches_tracked"], fedavg.state_dict()["num_batches_tracked"])
