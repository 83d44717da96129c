"""Optimizers of torch.optim by name, with options that a recipe can contain: numbers and booleans."""

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import torch
from torch import nn

from murmur.protocol.errors import OperatorError
from murmur.protocol.optimizers import REFUSED, suggest_names, why_unusable
from murmur.protocol.system.callables import signature_of
from murmur.protocol.system.kernels import settle

settle()

# These affect only how torch computes a step. `maximize` would increase the loss.
_NOT_OPTIONS = frozenset({"params", "lr", "foreach", "fused", "capturable", "differentiable", "maximize"})


class _Slot(NamedTuple):
    """Where a flat option goes: a parameter of the constructor, and the position in it if it is a tuple."""

    parameter: str
    position: int | None


def names() -> tuple[str, ...]:
    """Return the names of all supported optimizers of the installed torch, sorted."""
    supported = list[str]()
    for name in dir(torch.optim):
        member = getattr(torch.optim, name)
        is_optimizer = isinstance(member, type) and issubclass(member, torch.optim.Optimizer)
        if is_optimizer and name not in ("Optimizer", *REFUSED):
            supported.append(name)
    return tuple(sorted(supported))


def build(
    name: str,
    params: Iterable[nn.Parameter],
    lr: float,
    options: Mapping[str, float | bool],
    *,
    foreach: bool | None = False,
) -> torch.optim.Optimizer:
    """Create an optimizer by its name in torch.optim.

    Args:
        name: The name of its class, such as "Adam".
        params: The parameters to optimize.
        lr: The learning rate.
        options: Its other keyword arguments; those not given keep torch's defaults. A tuple is given element by
            element: `betas=(0.9, 0.99)` is `beta1 = 0.9, beta2 = 0.99`.
        foreach: False steps tensor by tensor, which is bit-identical on every machine. None leaves the choice to torch.

    Raises:
        OperatorError: The name or an option is unknown (the message has suggestions), or a value is invalid.
    """
    if name not in names():
        raise OperatorError(why_unusable(name, names()))

    optimizer_class = getattr(torch.optim, name)
    parameters = signature_of(optimizer_class).parameters
    defaults = {key: parameter.default for key, parameter in parameters.items() if key not in _NOT_OPTIONS}
    keywords = keyword_arguments(name, options, defaults)
    if "foreach" in parameters:
        keywords["foreach"] = foreach

    try:
        return optimizer_class(list(params), lr=lr, **keywords)
    except (ValueError, TypeError, RuntimeError) as error:
        raise OperatorError(f"torch.optim.{name} refuses these settings: {error}") from None


def keyword_arguments(name: str, options: Mapping[str, float | bool], defaults: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a recipe's flat options to keyword arguments of the optimizer `name`.

    `defaults` has the default value of each parameter of its constructor. An option such as `beta2` replaces one
    element of the default `betas`. Raises OperatorError for an unknown option or a value of the wrong type.
    """
    slots = _slots(defaults)
    keywords: dict[str, Any] = {}
    for option, value in options.items():
        if option not in slots:
            raise OperatorError(f"torch.optim.{name} has no option {option!r}{suggest_names(option, sorted(slots))}")
        parameter, position = slots[option]
        if position is None:
            keywords[parameter] = _convert_option(name, option, value, defaults[parameter])
        else:
            values = list(keywords.get(parameter, defaults[parameter]))
            values[position] = _convert_option(name, option, value, default=0.0)
            keywords[parameter] = tuple(values)
    return keywords


def _slots(defaults: Mapping[str, Any]) -> dict[str, _Slot]:
    """Return the options that a constructor accepts: its numbers and booleans, and each element of its tuples."""
    slots = {key: _Slot(key, None) for key, default in defaults.items() if isinstance(default, bool | int | float)}
    for parameter, default in defaults.items():
        if isinstance(default, tuple) and all(isinstance(element, int | float) for element in default):
            stem = parameter.removesuffix("s")
            slots |= {f"{stem}{i + 1}": _Slot(parameter, i) for i in range(len(default))}
    return slots


def _convert_option(name: str, option: str, value: float | bool, default: float | bool) -> float | bool:
    """Convert an option's value to the type of its default: a boolean, an integer if it is whole, or else a float."""
    if isinstance(value, bool) != isinstance(default, bool):
        expected = "true or false" if isinstance(default, bool) else "a number"
        raise OperatorError(f"torch.optim.{name}: {option} takes {expected}, not {value!r}")
    if isinstance(default, bool):
        return value
    return int(value) if isinstance(default, int) and float(value).is_integer() else float(value)
