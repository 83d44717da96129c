"""Continues a script's optimizers and schedulers from a state that was made for other rates, or for fewer epochs."""

import inspect
import warnings
from collections.abc import Mapping
from copy import deepcopy
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from .rates import learning_rates, rates_of, set_rates

Settings = dict[str, list[dict[str, float]]]  # the numbers of each group, by the name of its optimizer


class FirstPlan:
    """The optimizers and schedulers as this start of the script has built them. A stored state would replace that.

    Attributes:
        has_resumed: Whether the script has loaded a checkpoint of its own, so that these are not its first settings.
    """

    def __init__(self, optimizers: Mapping[str, Any], schedulers: list[Any]) -> None:
        self._optimizers = {name: kept for name, kept in optimizers.items() if isinstance(kept, Optimizer)}
        self.settings: Settings = {
            name: [*map(_numbers_of, optimizer.param_groups)] for name, optimizer in self._optimizers.items()
        }
        unwrapped = (getattr(scheduler, "scheduler", scheduler) for scheduler in schedulers)  # Accelerate wraps them
        self._schedulers = [
            (scheduler, deepcopy(scheduler.state_dict()), rates_of(scheduler.optimizer))
            for scheduler in unwrapped
            if isinstance(scheduler, LRScheduler) and hasattr(scheduler, "last_epoch")
        ]
        self._rates = self._current_rates()
        self.has_resumed = any(optimizer.state for optimizer in self._optimizers.values())

    @property
    def has_first_rates(self) -> bool:
        """Whether the script has left its rates alone, so far."""
        return self._rates == self._current_rates()

    def replace(self, earlier: Settings) -> None:
        """Apply this plan to a loaded state that had the `earlier` settings. Momentum and step counts stay.

        For example, after 5 steps of a cosine over 5, a cosine over 10 continues at its middle.
        """
        for name, optimizer in self._optimizers.items():
            for group, old, new in zip(
                optimizer.param_groups, earlier.get(name, ()), self.settings[name], strict=False
            ):
                _change_group(group, old, new)

        steps = [scheduler.last_epoch for scheduler, _, _ in self._schedulers]
        for scheduler, state, rates in self._schedulers:
            scheduler.load_state_dict(deepcopy(state))
            set_rates(scheduler.optimizer, rates)
        with warnings.catch_warnings(action="ignore"):  # about a scheduler's step before the optimizer's
            for (scheduler, _, _), last_step in zip(self._schedulers, steps, strict=True):
                step = inspect.unwrap(type(scheduler).step)  # `auto` may hold back the script's own calls
                for _ in range(last_step - scheduler.last_epoch):  # an inner one has moved with its outer one
                    step(scheduler)

    def _current_rates(self) -> list[list[float]]:
        return [learning_rates(optimizer) for optimizer in self._optimizers.values()]


def _numbers_of(group: Mapping[str, Any]) -> dict[str, float]:
    return {name: value for name, value in group.items() if type(value) in (int, float)}


def _change_group(group: dict[str, Any], old: Mapping[str, float], new: Mapping[str, float]) -> None:
    """Take the numbers that differ. A rate that the script has lowered since its start stays lower by that factor."""
    factor = group["lr"] / old["lr"] if old.get("lr") else 1.0
    changed = {name: value for name, value in new.items() if value != old.get(name)}
    if "lr" in changed:
        changed["lr"] *= factor
    group.update(changed)
