from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from murmur import Algorithm
from murmur.simulation import Federation, History, from_arrays, simulate
from murmur.simulation.partitioning import shards

torch.set_num_threads(1)


def classifier() -> nn.Module:
    return nn.Sequential(nn.Linear(12, 16), nn.ReLU(), nn.Linear(16, 4))


@pytest.fixture(scope="session")
def clients() -> Federation:
    """Ten clients with two of four classes each."""
    rng = np.random.default_rng(0)
    classes = rng.integers(0, 4, 600)
    x = rng.normal(size=(4, 12))[classes] + rng.normal(size=(600, 12))
    return from_arrays(x.astype("float32"), classes, classifier, by=shards(classes, 10), test=0.2)


@pytest.fixture(scope="session")
def run(clients: Federation) -> Callable[..., History]:
    def simulated(algorithm: Algorithm | None = None, **changes: Any) -> History:
        usual: dict[str, Any] = {"rounds": 4, "cohort": 5, "seed": 1, "backend": "sequential"}
        return simulate(clients, algorithm=algorithm, **(usual | {"train": {"lr": 0.05, "epochs": 2}} | changes))

    return simulated
