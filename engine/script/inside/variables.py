"""The state in the variables of a script's loop, with which a new start of the script continues the same training."""

import re
from collections import OrderedDict
from collections.abc import Iterator, Mapping
from copy import deepcopy
from types import FrameType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from ...compute.snapshot import read_state, write_state
from ...data.stream_reader import is_stateful

MAX_MEMBERS = 16  # a longer list or dict has data, not optimizers
_PATIENCE = re.compile(r"(patience|stop|terminate|improv|bad|wait|trigger|stale|\.counter)\w*$")  # the usual names
_GLOBAL = "global"
_LOCAL = "local"


class Variables:
    """The variables of the loop's function, of its file, of its `self`, and of objects that hold an optimizer."""

    def __init__(self, frame: FrameType | None) -> None:
        """Note the numbers before the first epoch. Those that stay the same are settings, not state."""
        self._frame = frame
        self._initial_numbers = self._numbers()
        variables = self._variables().items()
        self._empty_lists = {name for name, value in variables if type(value) is list and not value}
        self._initial = dict(variables)

    def training_objects(self) -> dict[str, Any]:
        """Return the optimizers, schedulers and loss scalers, each under its first name."""
        by_id: dict[int, tuple[str, Any]] = {}
        for name, value in self._values():
            if _is_training_object(value):
                by_id.setdefault(id(value), (name, value))
        return dict(by_id.values())

    def state_dict(self) -> dict[str, Any]:
        """Return the numbers that the loop has changed, such as a step counter, and the generators' states."""
        numbers = {name: value for name, value in self._numbers().items() if self._initial_numbers.get(name) != value}
        generators = {name: read_state(generator) for name, generator in self._generators().items()}
        return {"numbers": numbers, "generators": generators}

    def load_state_dict(self, state: Mapping[str, Any], *, has_stopped: bool) -> None:
        """If an earlier start `has_stopped`, its patience starts anew, or this one would stop in every round."""
        numbers = state["numbers"].items()
        kept = {name: value for name, value in numbers if not (has_stopped and _PATIENCE.search(name))}
        self.assign(self._initial_numbers | kept)
        for name, generator in self._generators().items():
            if name in state["generators"]:
                write_state(generator, state["generators"][name])

    def has_integer(self, number: int) -> bool:
        return any(type(value) is int and value == number for _, value in self._values())

    def results(self, model: nn.Module) -> dict[str, tuple[str, Any]]:
        """Return what the code after the loop needs of earlier epochs: copies of the model, and lists of losses."""
        tensors = model.state_dict()
        first_name = next(iter(tensors))
        results: dict[str, tuple[str, Any]] = {}
        for name, value in self._variables().items():
            if _is_finite_scalar(value):  # such as the best accuracy so far
                if name in self._initial and self._initial[name] is not value:
                    results[name] = ("number", value)
            elif type(value) in (dict, OrderedDict) and value.keys() == tensors.keys():
                if isinstance(first := value[first_name], torch.Tensor):
                    is_view = first.data_ptr() == tensors[first_name].data_ptr()
                    results[name] = ("view", None) if is_view else ("weights", value)
            elif type(value) is type(model) and value is not model and self._initial.get(name) is not value:
                if _shapes(value) == _shapes(model):
                    results[name] = ("module", value.state_dict())
            elif name in self._empty_lists and _is_history(value):
                results[name] = ("history", value)
        return results

    def load_results(self, results: Mapping[str, tuple[str, Any]], model: nn.Module) -> None:
        values: dict[str, Any] = {}
        for name, (kind, content) in results.items():
            if kind == "module":
                values[name] = deepcopy(model)
                values[name].load_state_dict(content)
            else:
                values[name] = model.state_dict() if kind == "view" else content
        self.assign(values)

    def assign(self, values: Mapping[str, Any]) -> None:
        namespaces = self._namespaces()
        for full_name, value in values.items():
            owner, _, name = full_name.rpartition(".")
            if owner in namespaces:
                namespaces[owner][name] = value

    def _namespaces(self) -> dict[str, Any]:
        if self._frame is None:
            return {}
        scopes: dict[str, Any] = {_GLOBAL: self._frame.f_globals}
        if self._frame.f_locals is not self._frame.f_globals:
            scopes[_LOCAL] = self._frame.f_locals

        holders = {
            f"{scope}.{name}": vars(value)
            for scope, namespace in scopes.items()
            for name, value in namespace.items()
            if _holds_training_object(value) or _holds_best_score(value) or _is_own_object(name, value)
        }
        return scopes | holders

    def _values(self) -> Iterator[tuple[str, Any]]:
        """Yield each variable with its full name, and the members of short lists and dicts."""
        for owner, namespace in self._namespaces().items():
            for name, value in namespace.items():
                yield f"{owner}.{name}", value
                if type(value) in (list, tuple, dict) and len(value) <= MAX_MEMBERS:
                    members = value.items() if isinstance(value, dict) else enumerate(value)
                    named = ((key, member) for key, member in members if type(key) in (str, int))
                    yield from ((f"{owner}.{name}[{key}]", member) for key, member in named)

    def _variables(self) -> dict[str, Any]:
        namespaces = self._namespaces().items()
        return {f"{owner}.{name}": value for owner, namespace in namespaces for name, value in namespace.items()}

    def _numbers(self) -> dict[str, Any]:
        return {
            name: value
            for name, value in self._variables().items()
            if issubclass(type(value), int | float | np.floating)
        }

    def _generators(self) -> dict[str, Any]:
        values = ((name, value.generator if type(value) is DataLoader else value) for name, value in self._values())
        return {name: value for name, value in values if type(value) in (torch.Generator, np.random.Generator)}


def _is_own_object(name: str, value: Any) -> bool:
    """Return whether it is the object whose method has the loop."""
    return name == "self" and type(value).__dictoffset__ != 0 and not issubclass(type(value), nn.Module)


def _holds_best_score(value: Any) -> bool:
    """Return whether it is an object such as the usual class `EarlyStopping`."""
    if issubclass(type(value), type | ModuleType | nn.Module) or _is_training_object(value):
        return False
    return type(value).__dictoffset__ != 0 and any("best" in name or "patience" in name for name in vars(value))


def _is_finite_scalar(value: Any) -> bool:
    return type(value) is torch.Tensor and value.ndim == 0 and bool(value.isfinite())


def _shapes(module: nn.Module) -> dict[str, torch.Size]:
    return {name: weight.shape for name, weight in module.named_parameters()}


def _is_history(value: Any) -> bool:
    return type(value) is list and all(isinstance(number, int | float | np.floating) for number in value)


def _is_training_object(value: Any) -> bool:
    kind = type(value)  # `isinstance` would ask proxies and lazy objects for their class
    return issubclass(kind, Optimizer | torch.amp.GradScaler) or is_scheduler(value)


def is_scheduler(value: Any) -> bool:
    """Return whether it is a scheduler of torch, or of a library such as timm or Accelerate."""
    return any(base.__name__.endswith("Scheduler") for base in type(value).__mro__) and is_stateful(value)


def _holds_training_object(value: Any) -> bool:
    """Return whether it is an object such as a script's own trainer, or a hand-written schedule around an optimizer."""
    if issubclass(type(value), type | ModuleType | nn.Module) or _is_training_object(value):
        return False
    has_attributes = type(value).__dictoffset__ != 0
    return has_attributes and any(map(_is_training_object, vars(value).values()))
