"""Clients that never train, or miss a round, must not change what an algorithm computes from the others."""

from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from murmur import Algorithm, Server, Tensors, simulate
from murmur.algorithms.feddyn import FedDyn
from murmur.algorithms.scaffold import Scaffold
from murmur.protocol.recipe import Recipe, parse_recipe

pytestmark = pytest.mark.slow


class Site:
    criterion = nn.MSELoss()

    def __init__(self, number: int, *, trains: bool = True) -> None:
        generator = torch.Generator().manual_seed(number)
        self.x = torch.randn(4 + 6 * number, 2, generator=generator, dtype=torch.float64) + number / 4
        self.y = self.x[:, :1] * number
        self._trains = trains

    def model(self) -> nn.Module:
        return nn.Linear(2, 1).double()

    def data(self, split: str) -> TensorDataset | None:
        return TensorDataset(self.x, self.y) if self._trains or split == "test" else None


def recipe(**values: Any) -> Recipe:
    train = {"epochs": 5, "batch_size": 100, "lr": 0.05}
    return parse_recipe({"name": "t", "task": "t", "rounds": 3, "secure": {"on": False}, "train": train} | values)


def sites(count: int, kind: type[Site] = Site) -> dict[str, Site]:
    return {f"site-{number}": kind(number) for number in range(count)}


@pytest.mark.release
@pytest.mark.parametrize("algorithm", [FedDyn(), Scaffold()], ids=["FedDyn", "SCAFFOLD"])
@pytest.mark.parametrize("cohort", [{"hold_out": ["site-3"]}, {"clients": ["site-0", "site-1", "site-2"]}])
def test_an_excluded_client_does_not_count(algorithm: Algorithm, cohort: dict[str, Any]) -> None:
    excluded = simulate(sites(4), recipe(cohort=cohort), algorithm=algorithm)
    absent = simulate(sites(3), recipe(), algorithm=algorithm)
    torch.testing.assert_close(excluded.state_dict(), absent.state_dict())


def test_scaffold_does_not_count_a_client_with_only_test_data() -> None:
    with_tester = simulate(sites(3) | {"tester": Site(3, trains=False)}, recipe(), algorithm=Scaffold())
    absent = simulate(sites(3), recipe(), algorithm=Scaffold())
    torch.testing.assert_close(with_tester.state_dict(), absent.state_dict())
    assert with_tester.final != absent.final  # it still measures the final version


@pytest.mark.release
def test_scaffold_reaches_the_optimum_although_clients_drop_out() -> None:
    clients = sites(4)
    settings = recipe(rounds=120, cohort={"min": 1, "attempts": 10})
    trained = simulate(clients, settings, algorithm=Scaffold(), world={"dropout": 0.3}).state_dict()

    x = torch.cat([site.x for site in clients.values()])
    y = torch.cat([site.y for site in clients.values()])
    optimum = torch.linalg.lstsq(nn.functional.pad(x, (0, 1), value=1), y).solution.flatten()
    torch.testing.assert_close(torch.cat([trained["weight"][0], trained["bias"]]), optimum, rtol=0, atol=1e-4)


class Normed(Site):
    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(2, 3), nn.BatchNorm1d(3), nn.Linear(3, 1)).double()


@pytest.mark.release
def test_the_server_gets_the_whole_model_and_may_move_by_whole_updates() -> None:
    modules: list[nn.Module] = []

    class Averaging(Algorithm):
        sees = "updates"
        weighting = "uniform"

        def step(self, server: Server, mean: Tensors) -> None:
            first, second = server.updates.values()
            server.move((first + second) / 2)
            modules.append(server.module())

    trained: dict[str, Tensor] = simulate(sites(2, Normed), recipe(), algorithm=Averaging()).state_dict()
    plain = simulate(sites(2, Normed), recipe(strategy={"weighting": "uniform"})).state_dict()
    torch.testing.assert_close(trained, plain)
    torch.testing.assert_close(dict(modules[-1].state_dict()), trained)
    assert not modules[-1].training
