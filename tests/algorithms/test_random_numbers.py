"""The global generators give an algorithm new numbers in each call, and the same ones in a repeated run."""

import random
from collections.abc import Callable

import numpy as np
import pytest
import torch

from murmur import Algorithm, Ask, Server, Site, Tensors
from murmur.simulation import History

pytestmark = pytest.mark.slow

draws: dict[tuple[str, int], tuple[float, ...]] = {}  # by caller and round


def draw(caller: str, round: int) -> None:
    draws[caller, round] = (random.random(), np.random.random(), torch.rand((), dtype=torch.float64).item())


class Draws(Algorithm):
    def ask(self, server: Server) -> Ask:
        draw("ask", server.round)
        return Ask(clients=server.clients[:2])

    def work(self, site: Site) -> Tensors:
        draw(f"{site.client} before training", site.round)
        site.train()
        draw(f"{site.client} after training", site.round)
        return site.change

    def step(self, server: Server, mean: Tensors) -> None:
        draw("step", server.round)


def test_no_two_calls_draw_the_same_numbers(run: Callable[..., History]) -> None:
    run(Draws(), rounds=3)
    first_draws = dict(draws)
    numbers = [number for drawn in draws.values() for number in drawn]
    assert {round for _, round in draws} >= {1, 2, 3}
    assert len(set(numbers)) == len(numbers)

    run(Draws(), rounds=3)
    assert draws == first_draws
