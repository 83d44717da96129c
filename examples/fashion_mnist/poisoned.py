"""Poisoned clients on Fashion-MNIST: what robust aggregation rules gain, and what they cost."""

from typing import Any, overload

from task import CLASSES, FashionMNIST, Federation
from torch import Tensor, nn


class Poisoned(FashionMNIST):
    """A client that trains towards the next class instead of the right one, with a loss `boost` times as large.

    Only training is poisoned: the metrics that it reports are correct.
    """

    def __init__(self, boost: float = 1.0, **options: Any) -> None:
        super().__init__(**options)
        self._boost = boost

    def loss(self, output: Tensor, target: Tensor) -> Tensor:
        if not output.requires_grad:  # evaluation
            return nn.functional.cross_entropy(output, target, reduction="sum")
        return self._boost * nn.functional.cross_entropy(output, (target + 1) % CLASSES, reduction="sum")


class PoisonedFederation(Federation):
    """The first `clients` of `parts` clients, `poisoned` of them spread evenly among the rest."""

    def __init__(self, clients: int, parts: int, poisoned: int, boost: float, **options: Any) -> None:
        self._poisoned = {i * clients // poisoned for i in range(poisoned)}
        self._boost, self._length = boost, clients
        super().__init__(max(parts, clients), **options)

    def __len__(self) -> int:
        return self._length

    @overload
    def __getitem__(self, number: int) -> FashionMNIST: ...
    @overload
    def __getitem__(self, number: slice) -> list[FashionMNIST]: ...
    def __getitem__(self, number: int | slice) -> FashionMNIST | list[FashionMNIST]:
        if isinstance(number, slice) or number not in self._poisoned:
            return super().__getitem__(number)
        return Poisoned(self._boost, part=number, clients=self._clients, **self._options)


def federation(
    clients: int = 15,
    parts: int = 150,
    poisoned: int = 2,
    boost: float = 10.0,
    data: str = "",
    alpha: float = 100.0,
    seed: int = 0,
) -> PoisonedFederation:
    """The clients for a simulation, each with one of `parts` equal shares of the images (400 if there are 150).

    alpha: with 100, all have nearly the same mix of classes.
    """
    return PoisonedFederation(clients, parts, poisoned, boost, data=data, alpha=alpha, seed=seed)
