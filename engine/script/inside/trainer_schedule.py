"""The schedulers that a trainer with a long loader moves after each step."""

import warnings
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from copy import deepcopy
from typing import Any

from torch.optim.lr_scheduler import LRScheduler

from murmur.protocol.errors import OperatorError
from murmur.protocol.script_warnings import Warn

from ...task.check_result import Report, warning
from .patches import Patch
from .rates import rates_of, set_rates
from .schedule_ends import MOST_TRIED_STEPS, NEAR, end_of, ends_with_own_steps, follows_steps


class TrainerSchedule:
    """Keeps the schedulers at the trainer's step, when that skips some, or continues after a restart.

    A script may have built one for the length of its own data, before `murmur.join`. That one is stretched.

    Attributes:
        calls: How often each stretched scheduler was asked to step.
    """

    def __init__(self, schedulers: Iterable[Any]) -> None:
        """Take the schedulers at the start of their training."""
        self._schedulers = [scheduler for scheduler in schedulers if follows_steps(scheduler)]
        self._first = [(deepcopy(each.state_dict()), rates_of(each.optimizer)) for each in self._schedulers]
        self._patches = ExitStack()
        self._stretched: list[LRScheduler] = []
        self.calls: list[int] = []

    def skip(self, steps: int) -> None:
        with warnings.catch_warnings(action="ignore"):  # about a scheduler's step before the optimizer's
            for _ in range(steps):
                for scheduler in self._schedulers:
                    scheduler.step()

    def go_to(self, step: int) -> None:
        for scheduler, (state, rates) in zip(self._schedulers, self._first, strict=True):
            scheduler.load_state_dict(deepcopy(state))
            set_rates(scheduler.optimizer, rates)
        self.calls = [0] * len(self._stretched)
        self.skip(step)

    def fit(self, steps: int, own_steps: int, epochs: int, findings: Report, remedy: str, *, is_sure: bool) -> None:
        """Try each scheduler for a training of `steps`, in which the site's data alone would give `own_steps`.

        Unless it `is_sure` that they move with each step, only those stay that end with `own_steps`.

        Raises:
            OperatorError: One would leave half of the training without a rate.
        """
        for scheduler in self._schedulers:
            descent = end_of(scheduler, steps)
            end = descent.end
            ends_near_zero = descent.last <= NEAR * descent.highest
            if ends_with_own_steps(end, own_steps, steps, epochs):
                self._stretch(scheduler, own_steps / steps)
            elif is_sure and ends_near_zero and own_steps < end < (1 - 5 * NEAR) * min(steps, MOST_TRIED_STEPS):
                name = type(scheduler).__name__
                problem = f"the schedule of {name} ends after {end / steps:.0%} of the steps that auto trains"
                if 2 * end < steps:
                    raise OperatorError(
                        f"{problem}: {remedy}",
                        summary="the script's schedule ends within the first half of the steps that auto trains",
                    )
                findings.add(warning(Warn.SCHEDULE_ENDS_EARLY, said=problem, todo=remedy))

        if not is_sure:
            kept = [place for place, scheduler in enumerate(self._schedulers) if scheduler in self._stretched]
            self._schedulers = [self._schedulers[place] for place in kept]
            self._first = [self._first[place] for place in kept]

    def _stretch(self, stretched: LRScheduler, speed: float) -> None:
        place = len(self._stretched)
        self._stretched.append(stretched)
        self.calls.append(0)

        def step_if_due(step: Callable[..., None], scheduler: LRScheduler, *arguments: Any) -> None:
            if scheduler is stretched:
                before = self.calls[place]
                self.calls[place] += 1
                if int(self.calls[place] * speed) == int(before * speed):
                    return
            step(scheduler, *arguments)

        # A function of the object itself would be part of its `state_dict`.
        self._patches.enter_context(Patch.SCHEDULER.replaced_by(step_if_due, type(stretched)))


class KeptSteps:
    """A trainer's count of steps, which is an `attribute` of its `counter`. It is loaded after the schedulers.

    A stored state has the name of its class, so each trainer keeps its own subclass.
    """

    attribute: str

    def __init__(self, counter: object, schedule: TrainerSchedule, length: int) -> None:
        self._counter = counter
        self._schedule = schedule
        self._length = length

    def state_dict(self) -> dict[str, Any]:
        steps = getattr(self._counter, self.attribute)
        return {self.attribute: steps, "length": self._length, "calls": self._schedule.calls}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if self._length and state.get("length") != self._length:  # the stored schedule is for other epochs
            self._schedule.go_to(getattr(self._counter, self.attribute))
        else:
            setattr(self._counter, self.attribute, state[self.attribute])
            self._schedule.calls = [*state.get("calls", ())]
