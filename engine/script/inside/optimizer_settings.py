"""The settings with which a script has created the optimizers that it trains with, before a schedule changes them."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from numbers import Real
from typing import Any
from weakref import WeakKeyDictionary

from torch.optim import Optimizer

from murmur.protocol.training_settings import OF_OPTIMIZER, OPTIMIZER, Observed

from .patches import Patch


class OptimizerSettings:
    """Watches all optimizers of a script's process.

    Attributes:
        values: By name, those of all parameter groups that have taken a step.
    """

    def __init__(self, stack: ExitStack) -> None:
        self.values: Observed = {}
        self._unused = WeakKeyDictionary[Optimizer, list[tuple[str, float]]]()
        stack.enter_context(Patch.NEW_GROUP.replaced_by(self._add_group))

    def note_step(self, optimizer: Optimizer) -> None:
        if (settings := self._unused.pop(optimizer, None)) is None:
            return
        for name, value in ((OPTIMIZER, type(optimizer).__name__), *settings):
            self.values[name] = [*dict.fromkeys((*self.values.get(name, ()), value))]

    def _add_group(self, add: Callable[..., None], optimizer: Optimizer, param_group: dict[str, Any]) -> None:
        add(optimizer, param_group)
        self._unused.setdefault(optimizer, []).extend(_numbers_in(param_group))


def _numbers_in(group: Mapping[str, Any]) -> Iterator[tuple[str, float]]:
    betas: Any = group.get("betas")
    if isinstance(betas, tuple | list):
        group = {**group, **dict(zip(("beta1", "beta2"), betas, strict=False))}
    return ((name, float(group[name])) for name in OF_OPTIMIZER if isinstance(group.get(name), Real))
