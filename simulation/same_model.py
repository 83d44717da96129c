"""Checks that all clients have the same architecture, like real agents do."""

import inspect
import math
from fnmatch import fnmatchcase
from typing import Any

import torch
from torch import Tensor, nn

from murmur.engine.compute.code_names import names_in, uses_self
from murmur.engine.compute.devices import default_device
from murmur.engine.compute.lending import Loan
from murmur.engine.compute.randomness import seed_all, seeded
from murmur.engine.compute.skipping import without_warnings
from murmur.engine.model.side_effects import attributes
from murmur.engine.model.tensor_roles import local_of
from murmur.engine.task.kind import kind_of
from murmur.engine.task.task import Task, task_imports
from murmur.protocol.errors import OperatorError

_BUILDERS = ("__init__", "model")  # the methods that may hold a model without using it
Shapes = dict[str, tuple[torch.dtype, tuple[int, ...]]]  # the dtype and shape of each tensor, by name


class SameModel:
    """Compares each client's model with the first one's. Functions that can't depend on the client run only once.

    Attributes:
        interchangeable: Whether the models differ only in tensors that a version replaces, and no task keeps a
            reference to anything of its model. If so, the clients can take turns with one module.
        model_bytes: The size of the first client's model, with its frozen tensors.
        loan: The modules that the tasks returned, with their devices.
    """

    def __init__(self) -> None:
        self._first_client = ""
        self._first_shapes: Shapes = {}
        self._first_function: Any = None
        self._first_attributes: list[Any] = []
        self.interchangeable = True
        self.model_bytes = 0
        self.loan = Loan()

    def check(self, client: str, task: Task) -> None:
        """Raise OperatorError if the client's model has other tensors than the first one's; update `interchangeable`.

        Only tasks whose model the engine builds are checked.
        """
        if not kind_of(task).has_module:
            return
        function = _task_independent_function(task.model)
        if function is not None and function is self._first_function:
            return  # the same function creates the same model

        # A task whose fields change while it creates its model may be keeping a part of that model.
        fields_before = dict(getattr(task, "__dict__", {}))
        # The attributes are what a version does not replace: options, hooks, frozen parameters and unsaved buffers.
        module, model_attributes = _inspect_model(task)
        shapes: Shapes = {}
        if isinstance(module, nn.Module):
            self.loan.add(module)
            shapes = _shared_shapes(module, local_of(task))
            if _uses_own_model(task, module):
                self.interchangeable = False

        fields_after = getattr(task, "__dict__", {})
        task_changed = any(value is not fields_before.get(name) for name, value in fields_after.items())
        if task_changed or (self._first_client and model_attributes != self._first_attributes):
            self.interchangeable = False

        if not self._first_client:
            self._first_client = client
            self._first_shapes = shapes
            self.model_bytes = sum(dtype.itemsize * math.prod(shape) for dtype, shape in shapes.values())
            self._first_function = function
            self._first_attributes = model_attributes
        elif shapes != self._first_shapes:
            first_shapes = self._first_shapes
            name = next(name for name in first_shapes | shapes if shapes.get(name) != first_shapes.get(name))
            raise OperatorError(
                f"{client} has another model than {self._first_client}: {name!r} is {_describe(shapes, name)} and "
                f"{_describe(first_shapes, name)}. All sites need one architecture; tensors that the task names "
                "in `local` may differ"
            )


def _task_independent_function(model: Any) -> Any:
    """Return the function behind `task.model` if its bytecode never uses `self`, or None if it may."""
    if not inspect.ismethod(model):
        return model

    function: Any = model.__func__
    code = getattr(function, "__code__", None)
    return None if code is None or uses_self(code) else function


def _uses_own_model(task: Task, module: nn.Module) -> bool:
    """Return whether the task holds a part of its model in a field that its loss, its metrics or other code names."""
    part_ids = {*map(id, (*module.modules(), *module.parameters(), *module.buffers()))}
    fields: dict[str, Any] = getattr(task, "__dict__", {})
    holding_fields = {name for name, value in fields.items() if id(value) in part_ids}
    if not holding_fields:
        return False

    members = [*fields.items(), *(member for base in type(task).__mro__ for member in vars(base).items())]
    functions = [
        value.fget if isinstance(value, property) else value for name, value in members if name not in _BUILDERS
    ]
    return any(holding_fields & names_in(function.__code__) for function in functions if inspect.isfunction(function))


def _inspect_model(task: Task) -> tuple[Any, list[Any]]:
    """Create the task's model, if possible without allocating weights, and return it with its attributes."""
    device = default_device()
    with task_imports(task), seeded(seed=0, device=device), without_warnings():
        try:
            with torch.device("meta"):
                module: Any = task.model()
            model_attributes = attributes(module, unsent=True)
        except Exception:  # the constructor computes with weights, or the attributes need values
            seed_all(seed=0, device=device)
            module = task.model()
            model_attributes = attributes(module, unsent=True) if isinstance(module, nn.Module) else []
    return module, model_attributes


def _shared_shapes(module: nn.Module, local_patterns: tuple[str, ...]) -> Shapes:
    """Return the dtype and shape of each tensor that must be equal at all clients: all but local and lazy ones."""
    shapes: Shapes = {}
    for name, tensor in module.state_dict().items():
        if not isinstance(tensor, Tensor) or nn.parameter.is_lazy(tensor):
            continue
        if not any(fnmatchcase(name, pattern) for pattern in local_patterns):
            shapes[name] = (tensor.dtype, tuple(tensor.shape))
    return shapes


def _describe(shapes: Shapes, name: str) -> str:
    """Return a tensor's dtype and shape as in "float32[3, 4]", or "missing"."""
    if name not in shapes:
        return "missing"
    dtype, shape = shapes[name]
    return f"{str(dtype).removeprefix('torch.')}{list(shape)}"
