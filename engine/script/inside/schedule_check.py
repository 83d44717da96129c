"""Stops a run whose script has a schedule that moves on in hidden passes. It would end long before the training."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import NoReturn

from torch.optim import Optimizer

from murmur.protocol.errors import OperatorError
from murmur.protocol.reasons import Why

from .counters import Counters
from .own_rates import FirstPass, OwnRates, learning_rates
from .passes import Pass

CHECKED_STEPS = 2  # of the next epoch, because a script may set its rate only after a step


@dataclass(slots=True)
class _Moved:
    """An optimizer whose learning rates have left those of an epoch's first pass."""

    first_pass: FirstPass
    last_rates: list[float]
    unchecked_steps: int = CHECKED_STEPS

    def is_continued_by(self, rates: list[float]) -> bool:
        is_nearer = _distance(rates, self.last_rates) < _distance(rates, self.first_pass.last_rates)
        return is_nearer and not self.first_pass.ends_near(rates)


class ScheduleCheck:
    """Compares the learning rates that a script sets in later passes with those of the first.

    A rate that follows the `i` of the loop's `enumerate` may move on, if the next epoch begins where the first pass
    has ended. In the last epoch, any rate may: the steps get those of the first pass anyway.
    """

    def __init__(self, is_last_epoch: Callable[[], bool], fail: Callable[[OperatorError], NoReturn]) -> None:
        self._is_last_epoch = is_last_epoch
        self._fail = fail
        self._moved: dict[Optimizer, _Moved] = {}

    def before_step(self, optimizer: Optimizer, own_rates: OwnRates, current: Pass, counters: Counters) -> None:
        rates = learning_rates(optimizer)
        if not current.number:
            self._check_start_of_epoch(optimizer, rates)
            return

        batch = current.done - 1
        first_pass = own_rates.of_first_pass(optimizer)
        if first_pass is None or first_pass.explains(rates, batch) or self._is_last_epoch():
            return

        # With accumulation, the first pass may have had no step as early as this one.
        is_comparable = any(last_batch <= batch for last_batch in first_pass.last_batches)
        if is_comparable and not counters.trains_by_index:
            self.stop()
        self._moved[optimizer] = _Moved(first_pass, rates)

    def stop(self) -> NoReturn:
        self._fail(OperatorError(Why.SCHEDULE_MOVES()).without_data())

    def _check_start_of_epoch(self, optimizer: Optimizer, rates: list[float]) -> None:
        moved = self._moved.get(optimizer)
        if moved and moved.unchecked_steps:
            moved.unchecked_steps -= 1
            if moved.is_continued_by(rates):
                self.stop()


def _distance(rates: list[float], others: list[float]) -> float:
    return sum(abs(rate - other) for rate, other in zip(rates, others, strict=False))
