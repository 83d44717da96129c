"""Typical mistakes in an algorithm's file, and their error messages."""

import os
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import TensorDataset

from murmur import Algorithm, Ask, Sent, Server, Site, Tensors
from murmur.algorithms.power_of_choice import PowerOfChoice
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.privacy import Dp
from murmur.simulation import History, from_arrays, simulate
from murmur.simulation.partitioning import iid

pytestmark = pytest.mark.slow

Run = Callable[..., History]
CLIENTS, EXAMPLES = Dp(mode="central", noise_multiplier=1), Dp(mode="local")


class StateInSelf(Algorithm):
    def work(self, site: Site) -> Tensors:
        self.h = site.weights
        return site.change


class OtherShape(Algorithm):
    def step(self, server: Server, mean: Tensors) -> None:
        server.model = Tensors({name: t.flatten() for name, t in server.model.items()})


class OwnRandomNumbers(Algorithm):
    def step(self, server: Server, mean: Tensors) -> None:
        server.model = server.model + mean * random.SystemRandom().uniform(1, 2)


class Undeclared(Algorithm):
    def work(self, site: Site) -> dict[str, Any]:
        return {**site.change, "more": torch.zeros(1)}


class WrongShape(Algorithm):
    weighting = "uniform"

    def sends(self, model: Tensors) -> dict[str, Any]:
        return {"count": Sent((2,))}

    def work(self, site: Site) -> dict[str, Any]:
        return {"count": torch.zeros(3)}


@dataclass
class Sends(Algorithm):
    value: Any

    def sends(self, model: Tensors) -> dict[str, Any]:
        return {"count": Sent((2,), most=3)}

    def work(self, site: Site) -> dict[str, Any]:
        return {"count": self.value}

    def step(self, server: Server, mean: Tensors) -> None:
        server.model = Tensors({name: t * 0 + mean["count"].sum() for name, t in server.model.items()})


class Unstable(Algorithm):
    def sends(self, model: Tensors) -> dict[str, Any]:
        return {"count": Sent((int.from_bytes(os.urandom(2), "big"),))}


class Setting(Algorithm):
    def ask(self, server: Server) -> Ask:
        return Ask(train={"learning_rate": 0.1})


class Chooses(Algorithm):
    def ask(self, server: Server) -> Ask:
        return Ask(clients=server.clients[:3])


class Fails(Algorithm):
    def step(self, server: Server, mean: Tensors) -> None:
        server.model = server.model + server.state["momentum"]


class Module(Algorithm):
    def step(self, server: Server, mean: Tensors) -> None:
        server.state["module"] = torch.nn.Linear(1, 1)


@pytest.mark.matrix(at_most=4)
@pytest.mark.parametrize(
    ("algorithm", "said", "changes"),
    [
        (StateInSelf(), r'sets self.h, which would be lost.*Keep it in site.state\["h"\]', {}),
        (OtherShape(), r"changed the shape of server.model\['0.weight'\] from \[16, 12\] to \[192\]", {}),
        (OwnRandomNumbers(), "two different models.*draw random numbers from server.rng", {}),
        (Undeclared(), r"work gave 'more', which sends\(\) does not declare", {}),
        (WrongShape(), r"'count' with the shape \[3\], sends\(\) declares \[2\]", {}),
        (Sends(["a", "b"]), "'count' as a list, which is not a tensor", {}),
        (Sends(torch.zeros(2, dtype=torch.complex64)), "as complex numbers: send torch.view_as_real", {}),
        (Sends(torch.tensor([1, -4])), "above 3, the `most` that sends", {}),
        (Unstable(), "would send other tensors at this site than the run declares", {}),
        (Setting(), "settings that .train. does not take: learning_rate", {}),
        (Chooses(), r"the difference of two masked sums.*leave Ask\(clients=...\) out", {"secure": True}),
        (Fails(), r"Fails.step failed: KeyError: 'momentum' \(test_mistakes.py, line \d+\)", {}),
        (Module(), "keeps 'module' in its state, a Linear, which can't be saved", {}),
        (PowerOfChoice(), "looks at the metrics of single sites, which secure aggregation hides", {"secure": True}),
        (WrongShape(), r"sends 'count', and differential privacy .* covers the model's change only", {"dp": CLIENTS}),
        (Undeclared(), "trains in its own way, and dp.mode = .local. covers plain training only", {"dp": EXAMPLES}),
        (FileNotFoundError(), "algorithm is a FileNotFoundError: give an object", {}),
    ],
    ids=lambda value: type(value).__name__ if not isinstance(value, str | dict) else "",
)
def test_a_mistake_is_named(run: Run, algorithm: Any, said: str, changes: dict[str, Any]) -> None:
    with pytest.raises(OperatorError, match=said):
        run(algorithm, rounds=2, **changes)


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("value", [torch.tensor([True, True]), np.array([2, 0], np.uint8), [0.5, 1.5]], ids=type)
def test_whatever_holds_numbers_can_be_sent(run: Run, value: Any) -> None:
    model = run(Sends(value), rounds=1).state_dict()
    assert all(torch.equal(t, torch.full_like(t, 2)) for t in model.values())


class Namesake(Algorithm):
    key: str

    def sends(self, model: Tensors) -> dict[str, Any]:
        return {self.key: Sent((2,), most=3)}

    def work(self, site: Site) -> dict[str, Any]:
        return {self.key: [2.0, 3.0]}

    def step(self, server: Server, mean: Tensors) -> None:
        server.model = Tensors({**server.model, **{name: t.float() for name, t in mean.items()}})


@pytest.mark.parametrize("secure", [False, True])
def test_a_sent_tensor_may_have_the_name_of_a_parameter_but_not_of_a_buffer(secure: bool) -> None:
    clients = from_arrays(torch.randn(12, 2), torch.arange(12) % 2, lambda: torch.nn.BatchNorm1d(2), by=iid(12, 3))
    model = simulate(clients, algorithm=Namesake("bias"), rounds=1, secure=secure).state_dict()
    assert (model["bias"].tolist(), model["running_mean"].tolist()) == ([2, 3], [0, 0])
    with pytest.raises(OperatorError, match="'running_mean', the name of a buffer"):
        simulate(clients, algorithm=Namesake("running_mean"), rounds=1, secure=secure)


class OnlyData:
    def data(self, split: str) -> TensorDataset:
        return TensorDataset(torch.ones(4, 2))


def test_sites_without_a_model_may_send_what_the_server_keeps_under_the_same_name() -> None:
    history = simulate({name: OnlyData() for name in "abc"}, algorithm=Namesake("centre"), rounds=2)
    assert history.state_dict()["centre"].tolist() == [2, 3]
