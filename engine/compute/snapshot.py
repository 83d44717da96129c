"""Saves the state of Python objects, such as a model or a criterion, and restores it in place."""

import inspect
import operator
import random
import sys
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from types import CellType, FunctionType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from .code_names import names_in
from .devices import CPU

SMALL = 20_000_000  # values up to which a snapshot copies tensors, and checks keep a second copy of a model
DEPTH = 8  # levels of containers and objects that are followed below a module
MAX_MEMBERS = 1000  # a larger container is saved, but its members are not followed
GENERATORS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)

_SCALARS = (type(None), bool, int, float, complex, str, bytes)
_COLLECTIONS = (list, set, deque)
_REGISTRIES = {
    "_parameters",
    "_buffers",
    "_modules",
    "_non_persistent_buffers_set",
    "_forward_hooks",
    "_forward_pre_hooks",
}
# Attributes that torch or the engine sets in every job. They are restored, but they are not what a module remembers.
_BOOKKEEPING = frozenset({"training", "_compiled_call_impl", "_flat_weights", "_flat_weight_refs"})
_TORCH_ATTRIBUTES = frozenset(vars(nn.Module()))
_TRAINS = "requires_grad of "  # with a parameter's name, a key in the state of its module
_MISSING = object()


@dataclass(frozen=True, eq=False)
class Variables:
    """Some variables of an object or a file, whose others are neither saved nor restored. They need not exist yet."""

    namespace: dict[str, Any]
    names: frozenset[str]


def mutable_parts(roots: Iterable[Any], skip: Callable[[Any], bool] | None = None, levels: int = DEPTH) -> list[Any]:
    """Return everything that can change in these objects: objects, containers, tensors, arrays and random generators.

    The search follows attributes, members and closures. It leaves out objects of Python's standard library, such as
    files and loggers, and tasks, which may hold all of a site's data.

    Args:
        skip: Returns whether to leave out a value too, with everything that it refers to.
        levels: How far the search goes below a root.
    """
    parts: list[Any] = []
    visited: set[int] = set()
    pending = deque((root, levels) for root in roots)
    while pending:
        value, depth = pending.popleft()
        if type(value) in _SCALARS or id(value) in visited or (skip and skip(value)):
            continue

        visited.add(id(value))
        is_mutable, members = _examine(value)
        if is_mutable:
            parts.append(value)
        if isinstance(value, nn.Module):
            depth = DEPTH
        if depth:
            pending.extend((member, depth - 1) for member in members)
    return parts


def generators_in(value: Any) -> list[Any]:
    """Return the random generators that an object holds, such as those of a data set's augmentations."""
    return [part for part in mutable_parts([value]) if isinstance(part, GENERATORS)]


def _examine(value: Any) -> tuple[bool, Iterable[Any]]:
    """Return whether a snapshot saves this value, and the values to which it refers."""
    kind = type(value)  # `isinstance` would ask proxies and lazy objects for their class
    if issubclass(kind, Tensor):
        return _has_own_values(value), ()
    if issubclass(kind, nn.Module):
        return True, _members_of(value)
    if issubclass(kind, (dict, tuple, *_COLLECTIONS)):
        members = value.values() if isinstance(value, dict) else value
        return not isinstance(value, tuple), members if len(value) <= MAX_MEMBERS else ()
    if issubclass(kind, np.ndarray):  # restoring a memmap would write to the user's file
        return value.flags.writeable and not issubclass(kind, np.memmap), ()
    if issubclass(kind, GENERATORS):
        return kind is not random.SystemRandom, ()
    if kind is Variables:
        return True, ()
    if kind is CellType:
        return True, read_state(value).values()
    if kind is partial:
        return False, (value.func, *value.args, *value.keywords.values())
    if inspect.ismethod(value):
        return False, (value.__self__, value.__func__)
    if inspect.isfunction(value):
        return False, () if is_torch_or_python(value) else _captured_by(value)
    if _is_plain_object(value):
        return True, vars(value).values()
    return False, ()


def _members_of(module: nn.Module) -> list[Any]:
    """Return a module's attributes. Of torch's own, only those in use and those to which a forward pass may add."""
    return [
        member
        for name, member in vars(module).items()
        if name not in _BOOKKEEPING and (name in _REGISTRIES or name not in _TORCH_ATTRIBUTES or member)
    ]


def _captured_by(function: FunctionType) -> list[Any]:
    """Return a function's default arguments, and the cells of the outer variables that it uses."""
    used_names = names_in(function.__code__)
    cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
    return [*(function.__defaults__ or ()), *(cell for name, cell in cells if name in used_names)]


def is_torch_or_python(definition: Any) -> bool:
    """Return whether a function or a class is part of torch or of Python's standard library."""
    package = _package_of(definition)
    return package == "torch" or package in sys.stdlib_module_names


def _package_of(definition: Any) -> str:
    return str(getattr(definition, "__module__", "")).partition(".")[0]


def _has_own_values(tensor: Tensor) -> bool:
    """Return whether a tensor has values that can be copied, and is not part of an autograd graph."""
    is_dense = tensor.layout == torch.strided and not tensor.is_nested
    return is_dense and not tensor.is_meta and not nn.parameter.is_lazy(tensor) and tensor.grad_fn is None


def _is_plain_object(value: Any) -> bool:
    """Return whether it is an object with attributes that belongs to the user's code or to a library."""
    kind = type(value)
    if kind is SimpleNamespace:
        return True
    is_task = callable(getattr(kind, "data", None))
    if is_task or issubclass(kind, type) or inspect.ismodule(value) or _package_of(kind) in sys.stdlib_module_names:
        return False
    is_torch_machinery = kind.__module__.startswith(("torch.distributed", "torch._"))  # such as the state of FSDP
    return not is_torch_machinery and bool(kind.__dictoffset__) and isinstance(vars(value), dict)


def within_limit(parts: Iterable[Any], limit: int = SMALL) -> list[Any]:
    """Return the parts without the largest tensors and arrays, so that the others have at most `limit` values."""
    selected: list[Any] = []
    values = 0
    for part in sorted(parts, key=size_of):
        values += size_of(part)
        if values <= limit:
            selected.append(part)
    return selected


def size_of(part: Any) -> int:
    """Return the number of values in a tensor or an array, and 0 for anything else."""
    if isinstance(part, Tensor):
        return part.numel()
    return part.size if isinstance(part, np.ndarray) else 0


class Snapshot:
    """The state of some parts at one moment. It can be restored any number of times."""

    def __init__(self, parts: Iterable[Any], *, on_cpu: bool = True) -> None:
        """Save the state of `parts`, which come from `mutable_parts`.

        Args:
            on_cpu: Keep the copies of tensors in main memory. Otherwise they are on the tensors' devices.
        """
        self._states: list[tuple[Any, Any]] = []
        self._copies: list[_Copy] = []
        for part in parts:
            if isinstance(part, Tensor):
                values = part.detach().to(CPU if on_cpu else part.device, copy=True)
                self._copies.append(_Copy(part, values, part.device))
            else:
                self._states.append((part, read_state(part)))

    def changed(self) -> list[Any]:
        """Return the parts that have another state now. A tensor that only moved to another device has not changed."""
        changed_parts = [part for part, state in self._states if not _is_equivalent(state, read_state(part))]
        return changed_parts + [tensor for tensor, values, _ in self._copies if not _are_equal(values, tensor)]

    def has_only_grown(self) -> bool:
        """Return whether the only changes are new keys and attributes, or values for those that were None."""
        for part, state in self._states:
            current = read_state(part)
            if isinstance(state, dict) and not _is_identical(state, current):
                state = {key: value for key, value in state.items() if value is not None}
                current = {key: current.get(key, _MISSING) for key in state}
            if not _is_equivalent(state, current):
                return False
        return all(_are_equal(values, tensor) for tensor, values, _ in self._copies)

    def restore(self) -> None:
        """Give all parts their saved state again."""
        for part, state in self._states:
            if not _is_identical(state, read_state(part)):
                write_state(part, state)
        _restore_tensors(self._copies)


class _Copy(NamedTuple):
    """A tensor, with the values that it had and the device where it was."""

    tensor: Tensor
    values: Tensor
    device: torch.device


def _restore_tensors(copies: Iterable[_Copy]) -> None:
    """Give tensors their saved values again, also after the GPU's memory has run out.

    So the values are written in place, which needs no memory there. Only then are tensors replaced that have another
    shape, dtype or device.
    """
    replaced: list[_Copy] = []
    for copy in copies:
        tensor, values, device = copy
        if (tensor.shape, tensor.dtype, tensor.device) != (values.shape, values.dtype, device):
            replaced.append(copy)
        elif (values.is_cuda and tensor.is_contiguous()) or not _are_equal(values, tensor):  # comparing waits for a GPU
            tensor.data.copy_(values)

    for tensor, values, device in replaced:
        tensor.data = values.to(device, copy=True)


def read_state(part: Any) -> Any:
    """Return a part's state: a dict or a list with the objects that it refers to, or a copy of its values."""
    if isinstance(part, dict):
        return dict(part)
    if isinstance(part, _COLLECTIONS):
        return list(part)
    if isinstance(part, Variables):
        return {name: part.namespace.get(name, _MISSING) for name in part.names}
    if isinstance(part, CellType):
        return {} if part == CellType() else {"contents": part.cell_contents}
    if isinstance(part, np.ndarray):
        return part.copy()
    if isinstance(part, torch.Generator):
        return part.get_state()
    if isinstance(part, np.random.Generator):
        return dict(part.bit_generator.state)
    if isinstance(part, np.random.RandomState):
        return part.get_state()
    if isinstance(part, random.Random):
        return part.getstate()
    if isinstance(part, nn.Module):
        return vars(part) | {_TRAINS + name: parameter.requires_grad for name, parameter in _own_parameters(part)}
    return dict(vars(part))


def _own_parameters(module: nn.Module) -> list[tuple[str, Tensor]]:
    parameters: dict[str, Tensor | None] = vars(module)["_parameters"]  # `named_parameters` takes ten times as long
    return [(name, parameter) for name, parameter in parameters.items() if parameter is not None]


def write_state(part: Any, state: Any) -> None:
    """Give a part the state that `read_state` returned."""
    if isinstance(part, dict):
        part.clear()
        for key, value in state.items():
            part[key] = value
    elif isinstance(part, set):
        part.clear()
        part.update(state)
    elif isinstance(part, list | deque):
        part.clear()
        part.extend(state)
    elif isinstance(part, Variables):
        for name in part.names:
            part.namespace.pop(name, None)
        part.namespace.update({name: value for name, value in state.items() if value is not _MISSING})
    elif isinstance(part, CellType):
        part.cell_contents = state.get("contents")
    elif isinstance(part, np.ndarray):
        part[...] = state
    elif isinstance(part, torch.Generator | np.random.RandomState):
        part.set_state(state)
    elif isinstance(part, np.random.Generator):
        part.bit_generator.state = state
    elif isinstance(part, random.Random):
        part.setstate(state)
    elif isinstance(part, nn.Module):
        write_state(vars(part), {name: value for name, value in state.items() if not name.startswith(_TRAINS)})
        for name, parameter in _own_parameters(part):
            if state.get(_TRAINS + name, parameter.requires_grad) != parameter.requires_grad:
                parameter.requires_grad_(state[_TRAINS + name])
    else:
        write_state(vars(part), state)


def _is_identical(saved: Any, current: Any) -> bool:
    """Return whether two states refer to the very same objects. Copied values never do."""
    if isinstance(saved, dict):
        return saved.keys() == current.keys() and all(map(operator.is_, saved.values(), current.values(), strict=True))
    if isinstance(saved, list):
        return len(saved) == len(current) and all(map(operator.is_, saved, current, strict=True))
    return False


def _is_equivalent(saved: Any, current: Any, depth: int = DEPTH) -> bool:
    """Return whether two states, or two values in them, are the same objects or have equal contents."""
    if saved is current:
        return True
    if type(saved) is not type(current) or not depth:
        return False
    if _is_identical(saved, current):  # much faster for a large vocabulary
        return True

    if isinstance(saved, Tensor):
        return _has_own_values(saved) and _has_own_values(current) and _are_equal(saved, current)
    if isinstance(saved, np.ndarray):
        return saved.shape == current.shape and saved.tobytes() == current.tobytes()
    if isinstance(saved, dict):
        keys = (saved.keys() | current.keys()) - _BOOKKEEPING
        return all(_is_equivalent(saved.get(key, _MISSING), current.get(key, _MISSING), depth - 1) for key in keys)
    if isinstance(saved, list | tuple):
        pairs = zip(saved, current, strict=False)
        return len(saved) == len(current) and all(_is_equivalent(old, new, depth - 1) for old, new in pairs)
    return type(saved) in _SCALARS and saved == current


def _are_equal(first: Tensor, second: Tensor) -> bool:
    """Return whether two tensors have the same values, on any devices. NaN equals NaN."""
    if (first.shape, first.dtype) != (second.shape, second.dtype):
        return False
    second = second.detach().to(first.device)
    return first.equal(second) or bool(((first == second) | (first.isnan() & second.isnan())).all())
