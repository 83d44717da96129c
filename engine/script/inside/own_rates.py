"""Records the learning rates of a script's own pass over its data, however it sets them, and gives them to any step."""

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from .patches import Patch

SCHEDULED = ("lr", "momentum", "betas", "weight_decay")  # the keys of a parameter group that schedulers change
NEAR_STEPS = 2  # a counter that is set back may be off by so many
Rates = list[dict[str, Any]]


class _Stretch(NamedTuple):
    """Consecutive steps with the same rates."""

    last_batch: int
    rates: Rates


class FirstPass(NamedTuple):
    """The learning rates of a script's own pass, each time for all parameter groups.

    Attributes:
        last_batches: Up to which batch each of the `rates` was in use.
        last_rates: Those that the script had after the pass.
        restarts_early: Whether its counters are set back shortly before a pass ends.
    """

    last_batches: list[int]
    rates: list[list[float]]
    last_rates: list[float]
    restarts_early: bool

    def explains(self, rates: Sequence[float], batch: int) -> bool:
        """Return whether a later pass has these rates at a batch because its schedule is held, or has begun again."""
        place = bisect_left(self.last_batches, batch)
        at_batch = self.rates[max(0, place - NEAR_STEPS) : place + NEAR_STEPS + 1]
        at_start = self.rates[: NEAR_STEPS + 1] if self.restarts_early else []
        return self.ends_near(rates) or _is_among(rates, at_batch) or _is_among(rates, at_start)

    def ends_near(self, rates: Sequence[float]) -> bool:
        """Return whether these are the last rates, or those of a few steps more."""
        at_end = [*self.rates[-NEAR_STEPS:], self.last_rates]
        further = [last + NEAR_STEPS * (last - first) for first, last in zip(at_end[0], at_end[-1], strict=False)]
        return _is_among(rates, [*at_end, further])


class OwnRates:
    """The rates of one epoch. Between two steps, an optimizer has those that the script has set."""

    def __init__(self) -> None:
        self.is_recording = True
        self._optimizers: list[Optimizer] = []  # in the order of their first steps, which a restart keeps
        self._recorded: list[list[_Stretch]] = []
        self._open_steps: list[tuple[Optimizer, Rates]] = []
        self._given_rates: list[float] = []  # the learning rates of the current step
        self._first_passes: dict[Optimizer, FirstPass] = {}
        self._holds_schedulers = False

    @property
    def is_within_step(self) -> bool:
        return bool(self._open_steps)

    def before_step(self, optimizer: Optimizer, own_batch: int, recorded_as: int | None) -> None:
        """Give a step the rates that the script had for `own_batch`. In its own pass, first record the current ones."""
        rates = rates_of(optimizer)
        self._open_steps.append((optimizer, rates))
        if len(self._open_steps) > 1:  # an optimizer such as Lookahead calls another one
            return

        stretches = self._stretches_of(optimizer)
        if recorded_as is not None and self.is_recording:
            if stretches and stretches[-1].rates == rates:
                stretches.pop()
            stretches.append(_Stretch(recorded_as, rates))
        if stretches:
            place = bisect_left(stretches, own_batch, key=lambda stretch: stretch.last_batch)
            set_rates(optimizer, stretches[min(place, len(stretches) - 1)].rates)
        self._given_rates = learning_rates(optimizer)

    def after_step(self) -> bool:
        """Restore the script's rates, and return whether the optimizer itself has changed those that it got."""
        if not self._open_steps:
            return False
        optimizer, rates = self._open_steps.pop()
        has_changed = not self._open_steps and learning_rates(optimizer) != self._given_rates
        set_rates(optimizer, rates)
        return has_changed

    def of_first_pass(self, optimizer: Optimizer) -> FirstPass | None:
        """Return what an optimizer has had in the first pass, once a further one has begun."""
        return self._first_passes.get(optimizer)

    def hold_schedulers(self, schedulers: Sequence[Any], stack: ExitStack) -> None:
        """Stop the schedulers until `stack` closes, and then restore the current rates."""
        if self._holds_schedulers:
            return
        self._holds_schedulers = True
        for scheduler_class in {LRScheduler, *map(type, schedulers)}:
            stack.enter_context(Patch.SCHEDULER.replaced_by(lambda *_, **__: None, scheduler_class))
        for optimizer in self._optimizers:
            rates = rates_of(optimizer)
            stack.callback(set_rates, optimizer, rates)
            stretches = self._stretches_of(optimizer)
            self._first_passes[optimizer] = FirstPass(
                last_batches=[stretch.last_batch for stretch in stretches],
                rates=[_learning_rates_in(stretch.rates) for stretch in stretches],
                last_rates=learning_rates(optimizer),
                restarts_early=not self.is_recording,
            )

    def state_dict(self) -> dict[str, Any]:
        recorded = [[tuple(stretch) for stretch in stretches] for stretches in self._recorded]
        return {"recorded": recorded, "is_recording": self.is_recording}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.is_recording = state["is_recording"]
        self._recorded = [[_Stretch(*stretch) for stretch in stretches] for stretches in state["recorded"]]

    def _stretches_of(self, optimizer: Optimizer) -> list[_Stretch]:
        if optimizer not in self._optimizers:
            self._optimizers.append(optimizer)
        while len(self._recorded) < len(self._optimizers):
            self._recorded.append([])
        return self._recorded[self._optimizers.index(optimizer)]


def learning_rates(optimizer: Optimizer) -> list[float]:
    return _learning_rates_in(optimizer.param_groups)


def rates_of(optimizer: Optimizer) -> Rates:
    return [{key: _as_numbers(group[key]) for key in SCHEDULED if key in group} for group in optimizer.param_groups]


def set_rates(optimizer: Optimizer, rates: Rates) -> None:
    for group, group_rates in zip(optimizer.param_groups, rates, strict=False):
        group.update({key: _in_place_of(group.get(key), value) for key, value in group_rates.items()})


def _as_numbers(value: Any) -> Any:
    if isinstance(value, tuple | list):
        return type(value)(map(_as_numbers, value))
    return value.item() if isinstance(value, Tensor) else value


def _in_place_of(current: Any, value: Any) -> Any:
    """Return a group's new value. A tensor stays the same object, which a compiled step has captured."""
    if isinstance(current, tuple | list):
        return type(current)(map(_in_place_of, current, value, strict=False))
    return current.fill_(float(value)) if isinstance(current, Tensor) else value


def _learning_rates_in(rates: Rates) -> list[float]:
    return [float(group.get("lr") or 0) for group in rates]


def _is_among(rates: Sequence[float], others: Sequence[Sequence[float]]) -> bool:
    """Return whether each group's rate is within the range of its `others`."""
    by_group = zip(*others, strict=False)
    return bool(others) and all(min(each) <= rate <= max(each) for rate, each in zip(rates, by_group, strict=False))
