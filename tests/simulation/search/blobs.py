"""A small federation whose partition depends on the seed, and algorithms that misbehave."""

import numpy as np
from torch import nn

from murmur import Algorithm, Server, Tensors
from murmur.simulation import Federation, from_arrays
from murmur.simulation.partitioning import dirichlet

_rng = np.random.default_rng(0)
Y = _rng.integers(3, size=160)
X = np.eye(3)[Y] + 0.5 * _rng.normal(size=(160, 3))
test = X[120:], Y[120:]


def federation(clients: int = 4, seed: int = 0, shift: float = 0.0) -> Federation:
    """The model is a module, which draws its weights from the global generator."""
    parts = dirichlet(Y[:120], clients, alpha=0.5, seed=seed, smallest=10)
    return from_arrays(X[:120] + shift, Y[:120], nn.Linear(3, 3), by=parts, test=0.25)


class Diverging(Algorithm):
    def step(self, server: Server, mean: Tensors) -> None:
        server.model = server.model + mean * float("inf")
