"""Checks that all clients have the same architecture, like real agents do."""

from __future__ import annotations

import dis
import inspect
from fnmatch import fnmatchcase
from typing import Any

import torch
from torch import Tensor, nn

from murmur.clients.engine.model.side_effects import attributes
from murmur.clients.engine.model.tensor_roles import local_of
from murmur.clients.engine.randomness import seeded
from murmur.clients.task import Task, optional, task_imports
from murmur.protocol.errors import OperatorError

Shapes = dict[str, tuple[torch.dtype, tuple[int, ...]]]


class SameModel:
    """Compares each client's model with the first one's. Functions that can't depend on the client run only once.

    interchangeable: the models differ only in tensors that a version replaces, and no task keeps anything of its model.
    """

    def __init__(self) -> None:
        self._first = ""
        self._shapes: Shapes = {}
        self._model: Any = None
        self._attributes: list[Any] = []
        self.interchangeable = True

    def check(self, client: str, task: Task) -> None:
        """Raise OperatorError if the client's model has other tensors than the first one's."""
        if optional(task, "work") is not None or optional(task, "model") is None:
            return
        function = _independent(task.model)
        if function is not None and function is self._model:
            return
        before = {**getattr(task, "__dict__", {})}
        shapes, summary = _inspected(task)
        keeps = any(value is not before.get(name) for name, value in getattr(task, "__dict__", {}).items())
        if keeps or (self._first and summary != self._attributes):
            self.interchangeable = False
        if not self._first:
            self._first = client
            self._shapes = shapes
            self._model = function
            self._attributes = summary
        elif shapes != self._shapes:
            names = (n for n in {**self._shapes, **shapes} if shapes.get(n) != self._shapes.get(n))
            name = next(names)
            raise OperatorError(
                f"{client} has another model than {self._first}: {name!r} is {_described(shapes.get(name))} and "
                f"{_described(self._shapes.get(name))}. All sites need one architecture; tensors that the task names "
                "in `local` may differ"
            )


def _independent(model: Any) -> Any:
    """The function of `task.model` if it does not use the task; None if it may."""
    if not inspect.ismethod(model):
        return model
    function: Any = model.__func__
    code = getattr(function, "__code__", None)
    if code is None or not code.co_argcount or "__class__" in code.co_freevars:  # super() uses the task implicitly
        return None
    task = code.co_varnames[0]
    used = task in code.co_cellvars or any(task in _names(i.argval) for i in dis.get_instructions(code))
    return None if used else function


def _names(value: Any) -> tuple[Any, ...]:
    """The names that an instruction uses; some load two variables."""
    return value if isinstance(value, tuple) else (value,)


def _inspected(task: Task) -> tuple[Shapes, list[Any]]:
    """The shapes and the attributes of the task's model, if possible without allocating weights."""
    with task_imports(task), seeded(0, torch.device("cpu")):
        try:
            with torch.device("meta"):
                module: Any = task.model()
            summary = attributes(module, unsent=True)
        except Exception:  # the constructor computes with weights, or the attributes need values
            torch.default_generator.manual_seed(0)
            module = task.model()
            summary = attributes(module, unsent=True) if isinstance(module, nn.Module) else []
    return _shapes(module, local_of(task)) if isinstance(module, nn.Module) else {}, summary


def _shapes(module: nn.Module, patterns: tuple[str, ...]) -> Shapes:
    """Dtype and shape of each tensor that must be equal at all clients."""
    tensors = {
        name: t for name, t in module.state_dict().items() if isinstance(t, Tensor) and not nn.parameter.is_lazy(t)
    }
    return {
        name: (t.dtype, tuple(t.shape))
        for name, t in tensors.items()
        if not nn.parameter.is_lazy(t) and not any(fnmatchcase(name, pattern) for pattern in patterns)
    }


def _described(found: tuple[torch.dtype, tuple[int, ...]] | None) -> str:
    return "missing" if found is None else f"{str(found[0]).removeprefix('torch.')}{list(found[1])}"
