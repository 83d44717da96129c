"""Reads and sets what schedulers change in an optimizer."""

from typing import Any

from torch import Tensor
from torch.optim import Optimizer

SCHEDULED = ("lr", "momentum", "betas", "weight_decay")  # the keys of a parameter group that schedulers change
Rates = list[dict[str, Any]]


def learning_rates(optimizer: Optimizer) -> list[float]:
    return [float(group.get("lr") or 0) for group in optimizer.param_groups]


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
