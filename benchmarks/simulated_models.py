"""The models of `benchmarks.simulation`.

Needs only torch, so that other simulators' environments can import it.
"""

from collections.abc import Callable
from functools import partial

from torch import nn

CLASSES = 10


def cnn() -> nn.Module:
    """1,663,370 parameters: the CNN of McMahan et al. 2017, arXiv:1602.05629."""
    return nn.Sequential(
        nn.Conv2d(1, 32, 5, padding=2),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(32, 64, 5, padding=2),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(64 * 7 * 7, 512),
        nn.ReLU(),
        nn.Linear(512, CLASSES),
    )


def logistic() -> nn.Module:
    """7,850 parameters."""
    return nn.Sequential(nn.Flatten(), nn.Linear(784, CLASSES))


def mlp() -> nn.Module:
    """199,210 parameters: "2NN" of the same paper."""
    return nn.Sequential(
        nn.Flatten(),
        nn.Linear(784, 200),
        nn.ReLU(),
        nn.Linear(200, 200),
        nn.ReLU(),
        nn.Linear(200, CLASSES),
    )


def dense(*, batch_norm: bool = False) -> nn.Module:
    """159,010 parameters without BatchNorm."""
    norm = nn.BatchNorm1d(200) if batch_norm else nn.Identity()
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 200), norm, nn.ReLU(), nn.Linear(200, CLASSES))


def lenet(*, batch_norm: bool = False) -> nn.Module:
    """25,010 parameters without BatchNorm."""
    norm = nn.BatchNorm2d if batch_norm else nn.Identity
    first = nn.Conv2d(1, 6, 5), norm(6), nn.ReLU(), nn.MaxPool2d(2)
    second = nn.Conv2d(6, 16, 5), norm(16), nn.ReLU(), nn.MaxPool2d(2)
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(256, 84), nn.ReLU(), nn.Linear(84, CLASSES))


MODELS: dict[str, Callable[[], nn.Module]] = {
    "W1": cnn,
    "W2": logistic,
    "W3": mlp,
    "dense": dense,
    "dense_batch_norm": partial(dense, batch_norm=True),
    "lenet": lenet,
    "lenet_batch_norm": partial(lenet, batch_norm=True),
}
