"""Interrupts stored simulations and reads what they stored."""

from itertools import count
from pathlib import Path
from typing import Any

import pytest
from torch import nn

import tasks
from murmur.protocol.recipe import Recipe
from murmur.protocol.views import RunDetail
from murmur.simulation import rounds, simulate
from murmur.simulation.run_store import RunStore
from tests.recipes import fedavg_recipe


class Cut(BaseException):
    """Interrupts a simulation, like Ctrl-C."""


class Headed(tasks.Line):
    """A local bias, stored only in the client's own file."""

    local = ("1.*",)

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(3, 1, bias=False), nn.Linear(1, 1), nn.Flatten(0))


def recipe(**values: Any) -> Recipe:
    plain = {"name": "lines", "task": "line", "rounds": 4, "train": {"epochs": 2, "batch_size": 4, "lr": 0.05}}
    return fedavg_recipe(plain | {"strategy": {"max_weight": 8}, "secure": {"on": False}} | values)


def stored_as(data: Path, run: str) -> RunDetail:
    stored = RunStore(data)
    try:
        return stored._store.runs.detail(run)  # pyright: ignore[reportPrivateUsage]: as a coordinator shows it
    finally:
        stored.close()


def cut_in(n: int, data: Path, monkeypatch: pytest.MonkeyPatch, clients: Any, settled: Recipe, **given: Any) -> str:
    """The id of a run that was interrupted in round `n`, after all of its clients had trained."""
    rounds_done, stored, before = count(1), RunStore(data), rounds.step

    def step(*given: Any, **named: Any) -> bool:
        if next(rounds_done) == n:
            raise Cut
        return before(*given, **named)

    with monkeypatch.context() as patch, pytest.raises(Cut):
        patch.setattr(rounds, "step", step)
        simulate(clients, settled, store=stored, **given)
    stored.close()
    return stored.id
