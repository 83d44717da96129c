"""Finds out when a schedule of learning rates ends, from the rates that it gives."""

import warnings
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass

from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from .rates import learning_rates, rates_of, set_rates

NEAR = 0.02  # of a number of steps, or of the highest rate
MOST_TRIED_STEPS = 2_000_000


@dataclass(kw_only=True, slots=True)
class Descent:
    """The learning rates since the highest one.

    Attributes:
        end: The first step with the lowest of them; 0 if they have not fallen.
        falls: How often a rate was lower than all before.
        has_risen: Whether a rate since `end` was not low.
    """

    highest: float = 0.0
    lowest: float = 0.0
    last: float = 0.0
    end: int = 0
    falls: int = 0
    has_risen: bool = False

    @property
    def is_low(self) -> bool:
        """Whether the last rate is near the lowest."""
        return self.last - self.lowest <= NEAR * (self.highest - self.lowest)

    @property
    def is_zero(self) -> bool:
        return self.last == 0

    def add(self, step: int, rate: float) -> None:
        self.last = max(0.0, rate)
        if self.last > self.highest:
            self.highest = self.lowest = self.last
            self.end = self.falls = 0
        elif self.last < self.lowest - 1e-12 * self.highest:
            self.lowest = self.last
            self.end = step
            self.falls += 1
        self.has_risen = step != self.end and (self.has_risen or not self.is_low)


def follows_steps(scheduler: object) -> bool:
    return isinstance(scheduler, LRScheduler) and not isinstance(scheduler, ReduceLROnPlateau)


def end_of(scheduler: LRScheduler, steps: int, *, until_rise: bool = False) -> Descent:
    """Try so many further steps of a scheduler, and leave it as it was. A cosine rises again after its end."""
    optimizer = scheduler.optimizer
    state = deepcopy(scheduler.state_dict())
    rates = rates_of(optimizer)

    descent = Descent()
    descent.add(0, sum(learning_rates(optimizer)))
    with warnings.catch_warnings(action="ignore"), suppress(Exception):  # OneCycleLR refuses a step after its last
        for step in range(1, min(steps, MOST_TRIED_STEPS) + 1):
            scheduler.step()
            rate = sum(learning_rates(optimizer))
            if until_rise and descent.falls and rate > descent.last:
                descent.last = rate
                break
            descent.add(step, rate)

    scheduler.load_state_dict(state)
    set_rates(optimizer, rates)
    return descent


def ends_with_own_steps(end: int, own_steps: int, steps: int, epochs: int) -> bool:
    """Return whether a schedule is for the steps of the site's data alone. A script may round those of each epoch."""
    return abs(end - own_steps) <= epochs + NEAR * own_steps < steps - own_steps
