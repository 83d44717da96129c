"""Notices a plain loop's schedule that is planned for the site's own data, as one from `len(dataset)` is.

It would end after a part of the steps that `auto` trains. A scheduler of torch is stretched, and any other schedule
stops the run.
"""

import warnings
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from dataclasses import dataclass
from numbers import Real
from typing import Any, NoReturn

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from murmur.protocol.errors import OperatorError
from murmur.protocol.reasons import Why

from .course import Course
from .long_epochs import Cursor, LongEpochs
from .patches import Patch
from .schedule_ends import NEAR, Descent, end_of, ends_with_own_steps, follows_steps

REMEDY = "compute its steps from len(train_loader)"
LEAST_FALLING = 0.1  # of a schedule's steps
EARLIEST_FLOOR = 2 / 3  # of a schedule's steps: a cosine reaches a fifth of its height after 70 %


@dataclass(frozen=True, slots=True)
class _Batches:
    """Those of a whole training: so far, in all, and with one pass in each epoch."""

    done: int
    total: int
    own: int


class LoopSchedule:
    """Watches the learning rates while the loop repeats its data.

    Attributes:
        is_behind: Whether the schedulers have counted the steps of epochs with another length.
    """

    def __init__(self, course: Course, long_epochs: LongEpochs, fail: Callable[[OperatorError], NoReturn]) -> None:
        self.epochs = 0
        self.is_behind = False
        self._course = course
        self._long_epochs = long_epochs
        self._fail = fail
        self._patches = ExitStack()
        self._schedulers: list[LRScheduler] = []
        self._ends: dict[LRScheduler, int | None] = {}  # of those that are stretched; None for the others
        self._is_within_step = False
        self._descents = defaultdict[Optimizer, Descent](Descent)

    def watch(self, schedulers: Iterable[Any], epochs: int) -> None:
        self.epochs = epochs
        unwrapped = (getattr(scheduler, "scheduler", scheduler) for scheduler in schedulers)  # Accelerate wraps them
        self._schedulers = [*filter(follows_steps, unwrapped)]
        for scheduler_class in {*map(type, self._schedulers)}:
            self._patches.enter_context(Patch.SCHEDULER.replaced_by(self._step, scheduler_class))

    def note_step(self, optimizer: Optimizer) -> None:
        """Stop the run if the rate has fallen step by step, and has run out in the first half."""
        cursor = self._repeating_cursor
        rates: list[Any] = [group.get("lr") for group in optimizer.param_groups]
        if cursor is None or self._long_epochs.is_returning or not all(isinstance(rate, Real) for rate in rates):
            return  # reading a tensor would wait for the GPU

        batches = self._batches(cursor)
        descent = self._descents[optimizer]
        descent.add(batches.done, sum(rates))
        is_gradual = descent.falls > self._course.place + 1  # unlike a schedule by epochs
        usual_rest = descent.end / max(1, descent.falls)  # a rate may fall only every 100 steps
        rests = descent.is_low and batches.done - descent.end >= 2 * max(usual_rest, NEAR * batches.own)
        is_early = 2 * descent.end <= (1 + NEAR) * batches.total + 2 * self.epochs
        end = descent.end
        if not descent.has_risen and EARLIEST_FLOOR * batches.own <= end < batches.own:  # it has reached a floor
            end = batches.own
        is_for_own_data = ends_with_own_steps(end, batches.own, batches.total, self.epochs)
        if is_gradual and rests and is_early and (is_for_own_data or descent.is_zero):
            self._fail(OperatorError(Why.SCHEDULE_ENDS()).without_data())

    @property
    def _repeating_cursor(self) -> Cursor | None:
        epochs = self._long_epochs
        return epochs.cursor if epochs.is_open and epochs.has_repeated else None

    def _batches(self, cursor: Cursor) -> _Batches:
        length = cursor.plan.length
        done = self._course.place * length + cursor.position
        return _Batches(done, total=self.epochs * length, own=self.epochs * cursor.plan.loader.batches)

    def _step(self, step: Callable[..., None], scheduler: LRScheduler, *arguments: Any, **options: Any) -> None:
        cursor = self._repeating_cursor
        counts_steps = scheduler in self._schedulers and not arguments and not options  # or else it is given the epoch
        if cursor is None or not counts_steps or self._is_within_step:  # a scheduler may step those within it
            return step(scheduler, *arguments, **options)
        if self._long_epochs.is_returning:  # its stored state follows
            return None

        self._is_within_step = True
        try:
            return self._step_as_planned(scheduler, cursor)
        finally:
            self._is_within_step = False

    def _step_as_planned(self, scheduler: LRScheduler, cursor: Cursor) -> None:
        batches = self._batches(cursor)
        if scheduler not in self._ends:
            self._ends[scheduler] = self._early_end(scheduler, batches, batches_per_step=max(1, cursor.taken))

        end = self._ends[scheduler]
        if end is None:
            scheduler.step()
            return
        with warnings.catch_warnings(action="ignore"):  # about a scheduler's step before the optimizer's
            for _ in range(scheduler.last_epoch, end * batches.done // batches.total):
                scheduler.step()

    def _early_end(self, scheduler: LRScheduler, batches: _Batches, batches_per_step: int) -> int | None:
        """Return the step at which a scheduler ends, if it must follow the batches instead of its calls."""
        own_steps = batches.own // batches_per_step
        steps = batches.total // batches_per_step
        descent = end_of(scheduler, min(steps, 2 * own_steps) - scheduler.last_epoch, until_rise=True)
        end = scheduler.last_epoch + descent.end
        fades_out = descent.is_low and descent.falls > LEAST_FALLING * descent.end  # unlike a milestone or a restart
        if not fades_out or not ends_with_own_steps(end, own_steps, steps, self.epochs):
            counts_batches = scheduler.last_epoch > self._course.place + 1
            return steps if self.is_behind and counts_batches else None
        return end
