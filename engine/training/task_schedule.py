"""Runs a task's schedulers once over a whole run.

Each round gets new schedulers, and advances them to the share of the run that is done. So they need no stored state,
and a site that was restarted or has missed rounds has the same rate as the others. Only ReduceLROnPlateau has a state.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import (
    CosineAnnealingLR,
    CyclicLR,
    LinearLR,
    OneCycleLR,
    PolynomialLR,
    ReduceLROnPlateau,
    SequentialLR,
)

from murmur.protocol.messages import TRAIN_LOSS
from murmur.protocol.metrics import VALIDATION
from murmur.protocol.system.callables import signature_of

PLATEAU = "plateau/"  # prefix of the state of ReduceLROnPlateau in a client's local state
_STEP_WORDS = ("step", "iter", "batch")  # in the name of the argument of a LambdaLR's function


class Progress(NamedTuple):
    """A site's place in the run, in optimizer steps."""

    done: int
    total: int
    per_epoch: int


@dataclass(frozen=True, kw_only=True, slots=True)
class Scheduler:
    """A task's scheduler, and when it steps.

    Attributes:
        length: The number of steps after which it ends, or 0. These are spread evenly over the run, because sites have
            other numbers of batches than the script had.
        per_step: Without a length, whether it counts optimizer steps instead of epochs.
        frequency: Without a length, how many of these make one of its steps.
        monitor: Lightning's name of the metric for ReduceLROnPlateau, or "".
    """

    inner: Any
    length: int
    per_step: bool
    frequency: int
    monitor: str

    @classmethod
    def of(cls, inner: Any, settings: Mapping[str, Any]) -> Scheduler:
        """Describe a scheduler, with the settings of Lightning's dict for it, if any."""
        return cls(
            inner=inner,
            length=_length_of(inner),
            per_step=settings["interval"] == "step" if "interval" in settings else _counts_steps(inner),
            frequency=settings.get("frequency", 1),
            monitor=settings.get("monitor") or "",
        )

    @property
    def is_plateau(self) -> bool:
        return isinstance(self.inner, ReduceLROnPlateau)

    def position(self, progress: Progress) -> int:
        """Return how often it has stepped at this point of the run."""
        if self.length:
            return min(progress.done * self.length // progress.total, self.length - 1)
        units = progress.done if self.per_step else progress.done // progress.per_epoch
        return units // self.frequency

    def step_to(self, position: int) -> None:
        """Take the step that leads to this position. The schedulers of timm take it as an argument."""
        epoch = signature_of(self.inner.step).parameters.get("epoch") if self._is_foreign else None
        if epoch is not None and epoch.default is epoch.empty:
            self.inner.step(position)
        else:
            self.inner.step()

    def watched_metric(self, measured: Sequence[str]) -> str:
        """Return the metric that ReduceLROnPlateau follows in a run with these metrics, or "" if there is none.

        It is never one of the test data, which must not affect the model.
        """
        name = self.monitor.replace("/", "_")
        if name == TRAIN_LOSS:
            return TRAIN_LOSS
        name = name.partition("_")[2] if name.startswith("val") else name
        name = {"acc": "accuracy", "": "loss" if self.inner.mode == "min" else "accuracy"}.get(name, name)
        if VALIDATION + name in measured:
            return VALIDATION + name
        return TRAIN_LOSS if self.inner.mode == "min" else ""

    def describe(self, measured: Sequence[str]) -> str:
        name = type(self.inner).__name__
        if self.is_plateau:
            return f"{name} on each site's {self.watched_metric(measured)} once per round"
        if self.length:
            return f"{name} once over the whole run"
        return f"{name} by {'step' if self.per_step else 'epoch'}"

    @property
    def _is_foreign(self) -> bool:
        return not isinstance(self.inner, torch.optim.lr_scheduler.LRScheduler)


class RunSchedule:
    """Sets an optimizer's learning rates during one round."""

    def __init__(self, optimizer: Optimizer, schedulers: Sequence[Scheduler], measured: Sequence[str]) -> None:
        """Take a new optimizer and its schedulers. `measured` are the names of the run's metrics."""
        self._groups = optimizer.param_groups
        self._schedulers = [scheduler for scheduler in schedulers if not scheduler.is_plateau]
        self._positions = [0] * len(self._schedulers)
        # Most schedulers compute a rate from the previous one, so they must not see any factor.
        self._scheduled_rates = self._rates()

        plateau = next((scheduler for scheduler in schedulers if scheduler.is_plateau), None)
        self._plateau: Any = plateau and plateau.inner
        self._watched = plateau.watched_metric(measured) if plateau else ""
        self._reductions = [1.0] * len(self._groups)  # the factors that ReduceLROnPlateau has applied so far
        vars(optimizer)["_opt_called"] = True  # or torch warns that the scheduler steps first

    def follow(self, progress: Progress, factor: float) -> None:
        """Set the rates for the next step: those of the schedulers, times a factor."""
        self._set_rates(self._scheduled_rates)
        targets = [scheduler.position(progress) for scheduler in self._schedulers]
        while self._positions != targets:  # in turn, as in a script
            for number, scheduler in enumerate(self._schedulers):
                if self._positions[number] < targets[number]:
                    self._positions[number] += 1
                    scheduler.step_to(self._positions[number])
        self._scheduled_rates = self._rates()
        self._set_rates([rate * factor for rate in self._reduced_rates()])

    def observe(self, metrics: Mapping[str, tuple[float, float]]) -> None:
        """Step ReduceLROnPlateau if its metric is among these sums and counts."""
        total, count = metrics.get(self._watched, (0.0, 0.0))
        if not count:
            return
        self._set_rates(self._reduced_rates())
        self._plateau.step(total / count)
        pairs = zip(self._rates(), self._scheduled_rates, strict=True)
        self._reductions = [rate / scheduled if scheduled else 1.0 for rate, scheduled in pairs]

    def state(self) -> dict[str, Tensor]:
        """Return the state of ReduceLROnPlateau as tensors to store; empty without one."""
        if self._plateau is None:
            return {}
        values = {
            "best": self._plateau.best,
            "num_bad_epochs": self._plateau.num_bad_epochs,
            "cooldown_counter": self._plateau.cooldown_counter,
            "reductions": self._reductions,
        }
        return {PLATEAU + name: torch.tensor(value, dtype=torch.float64) for name, value in values.items()}

    def restore(self, stored: Mapping[str, Tensor]) -> None:
        """Load the result of `state`, without its prefix."""
        if self._plateau is None or not stored:
            return
        self._plateau.best = float(stored["best"])
        self._plateau.num_bad_epochs = int(stored["num_bad_epochs"])
        self._plateau.cooldown_counter = int(stored["cooldown_counter"])
        self._reductions = stored["reductions"].tolist()

    def _reduced_rates(self) -> list[float]:
        return [rate * reduction for rate, reduction in zip(self._scheduled_rates, self._reductions, strict=True)]

    def _rates(self) -> list[float]:
        return [float(group.get("lr") or 0) for group in self._groups]

    def _set_rates(self, rates: Sequence[float]) -> None:
        for group, rate in zip(self._groups, rates, strict=True):
            if group.get("lr") is not None:  # otherwise the optimizer chooses it
                group["lr"] = rate


def _length_of(scheduler: Any) -> int:
    """Return the number of steps after which a scheduler has done its work, or 0 if it has no such end."""
    if isinstance(scheduler, OneCycleLR):
        return scheduler.total_steps
    if isinstance(scheduler, CosineAnnealingLR):
        return scheduler.T_max
    is_linear_decay = isinstance(scheduler, LinearLR) and scheduler.end_factor < scheduler.start_factor
    if is_linear_decay or isinstance(scheduler, PolynomialLR):
        return scheduler.total_iters
    if isinstance(scheduler, SequentialLR):
        last_length = _length_of(_parts_of(scheduler)[-1])
        return last_length and max(vars(scheduler)["_milestones"], default=0) + last_length
    if parts := _parts_of(scheduler):
        return max(map(_length_of, parts))

    # Hugging Face's schedules are partial functions.
    options = [getattr(function, "keywords", {}) for function in getattr(scheduler, "lr_lambdas", ())]
    return max((keywords.get("num_training_steps") or 0 for keywords in options), default=0)


def _counts_steps(scheduler: Any) -> bool:
    """Return whether scripts step this scheduler after each batch, as far as its class or its function's code shows."""
    if isinstance(scheduler, CyclicLR) or any(map(_counts_steps, _parts_of(scheduler))):
        return True
    functions = getattr(scheduler, "lr_lambdas", ())
    arguments = [next(iter(signature_of(function).parameters), "") for function in functions]
    return any(name == "it" or any(word in name for word in _STEP_WORDS) for name in arguments)


def _parts_of(scheduler: Any) -> Sequence[Any]:
    """Return the schedulers in a SequentialLR or a ChainedScheduler; torch has no public way to them."""
    return getattr(scheduler, "_schedulers", ())
