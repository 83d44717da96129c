"""Optimizers of torch.optim by name, with options that a recipe can contain: numbers and booleans."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import nn

from murmur.protocol.errors import OperatorError
from murmur.protocol.optimizers import REFUSED, near, why_unusable
from murmur.protocol.system.kernels import settle

settle()

# These affect only how torch computes a step. `maximize` would increase the loss.
_NOT_OPTIONS = frozenset({"params", "lr", "foreach", "fused", "capturable", "differentiable", "maximize"})


def names() -> tuple[str, ...]:
    """All supported optimizers of the installed torch."""
    kinds = ((name, getattr(torch.optim, name)) for name in dir(torch.optim))
    found = (n for n, k in kinds if isinstance(k, type) and issubclass(k, torch.optim.Optimizer))
    return tuple(sorted(n for n in found if n not in ("Optimizer", *REFUSED)))


def build(
    name: str,
    params: Iterable[nn.Parameter],
    lr: float,
    options: Mapping[str, float | bool],
    *,
    foreach: bool | None = False,
) -> torch.optim.Optimizer:
    """Create an optimizer by its name in torch.optim.

    options: its own keyword arguments. One with several numbers has a digit for each: `betas=(0.9, 0.99)` is
    `beta1 = 0.9, beta2 = 0.99`. Others keep torch's defaults.
    foreach: False steps tensor by tensor, which is bit-identical on every machine; None leaves the choice to torch.
    Raises OperatorError for an unknown name or option, with suggestions, and for invalid values.
    """
    if name not in names():
        raise OperatorError(why_unusable(name, names()))
    kind = getattr(torch.optim, name)
    defaults = {k: p.default for k, p in inspect.signature(kind).parameters.items() if k not in _NOT_OPTIONS}
    chosen = _keywords(name, options, defaults)
    how = {"foreach": foreach} if "foreach" in inspect.signature(kind).parameters else {}
    try:
        return kind(list(params), lr=lr, **chosen, **how)
    except (ValueError, TypeError, RuntimeError) as error:
        raise OperatorError(f"torch.optim.{name} refuses these settings: {error}") from None


def _keywords(name: str, options: Mapping[str, float | bool], defaults: Mapping[str, Any]) -> dict[str, Any]:
    """Keyword arguments from flat options. defaults: the constructor's parameters with their default values."""
    chosen: dict[str, Any] = {}
    places = {option: (option, -1) for option, default in defaults.items() if isinstance(default, bool | int | float)}
    for parameter, default in defaults.items():
        if isinstance(default, tuple) and all(isinstance(v, int | float) for v in default):
            stem = parameter.removesuffix("s")
            places |= {f"{stem}{i + 1}": (parameter, i) for i in range(len(default))}
    for option, value in options.items():
        if option not in places:
            raise OperatorError(f"torch.optim.{name} has no option {option!r}{near(option, sorted(places))}")
        parameter, index = places[option]
        if index >= 0:
            values = list(chosen.get(parameter, defaults[parameter]))
            values[index] = _number(name, option, value, 0.0)
            chosen[parameter] = tuple(values)
        else:
            chosen[parameter] = _number(name, option, value, defaults[parameter])
    return chosen


def _number(name: str, option: str, value: float | bool, default: float | bool) -> float | bool:
    """The value with the type of its default: a boolean, an integer if it is whole, else a float."""
    if isinstance(value, bool) != isinstance(default, bool):
        wanted = "true or false" if isinstance(default, bool) else "a number"
        raise OperatorError(f"torch.optim.{name}: {option} takes {wanted}, not {value!r}")
    if isinstance(default, bool):
        return value
    return int(value) if isinstance(default, int) and float(value).is_integer() else float(value)
