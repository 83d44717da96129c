"""Finds what a task's loss and `collate` can remember from one batch to the next."""

import inspect
from collections import deque
from collections.abc import Collection, Iterable, Sequence
from functools import cached_property, partial
from types import FunctionType
from typing import Any

import numpy as np
from torch import Tensor, nn

from ..compute.code_names import assigned_globals, names_in, uses_self
from ..compute.snapshot import GENERATORS, Variables, is_torch_or_python, mutable_parts, within_limit

LOSS_MEMBERS = ("criterion", "loss", "count", "distill")
# The members that both training and evaluation call for their batches.
BATCH_MEMBERS = (*LOSS_MEMBERS, "collate", "collate_fn")
# These names of a task's methods are also those of common attributes, such as `tensor.data`.
_OTHER_METHODS = frozenset({"data", "model", "train", "evaluate", "metrics", "scores"})
_GLOBAL_STATE = (nn.Module, Tensor, np.ndarray, dict, list, deque, *GENERATORS)


def loss_parts(
    task: Any, members: Sequence[str] = BATCH_MEMBERS, *, also: Any = None, observed: Collection[str] = ()
) -> list[Any]:
    """Return the mutable parts that these members of a task use, for a `Snapshot`.

    These are the members themselves, and the task's attributes and the global variables that their code names. Other
    attributes, such as the task's data or a list to which `metrics` appends, are left out. So are global objects of
    other classes, such as trackers, and the largest tensors, if there are more than a snapshot copies.

    Args:
        also: Another object to include, such as a criterion that a property created.
        observed: More attributes of the task, which a trial has seen change.
    """
    if all(_only_computes(task, name) for name in members):
        return []  # a simulation asks this for each of its clients

    names, global_values = _names_used_by(task, members)
    names.update(observed)
    roots = [also, *global_values, *(_stored_value(task, name) for name in names)]
    roots += [Variables(namespace, frozenset(names)) for namespace in namespaces_of(task, roots)]

    # Parameters that train belong to the model.
    parts = (part for part in mutable_parts(roots) if not (isinstance(part, nn.Parameter) and part.requires_grad))
    return within_limit(parts)


def namespaces_of(task: Any, members: Iterable[Any]) -> list[dict[str, Any]]:
    """Return the attributes of a task, and of any task that it wraps, whose methods are among these members."""
    owners = [task, *(member.__self__ for member in members if inspect.ismethod(member))]
    namespaces = {id(owner): vars(owner) for owner in owners if isinstance(getattr(owner, "__dict__", None), dict)}
    return [*namespaces.values()]


def set_evaluation_mode(parts: Iterable[Any]) -> None:
    """Put the modules among a loss's parts in evaluation mode. Restoring the parts undoes that."""
    for part in parts:
        if isinstance(part, nn.Module):
            part.training = False


def _only_computes(task: Any, name: str) -> bool:
    """Return whether a member is missing, or a function that uses nothing but its batch and imported modules."""
    member = _stored_value(task, name)
    if not inspect.isfunction(member):
        return member is None
    if is_torch_or_python(member):
        return True

    code = member.__code__
    is_method = name not in getattr(task, "__dict__", ())
    if member.__closure__ or member.__defaults__ or assigned_globals(code) or (is_method and uses_self(code)):
        return False
    global_names = (global_name for global_name in names_in(code) if global_name in member.__globals__)
    return all(inspect.ismodule(member.__globals__[global_name]) for global_name in global_names)


def is_stateless(task: Any) -> bool:
    """Return whether the task's batches and loss come from torch's own functions and losses alone."""
    return all(_is_torch_loss(_stored_value(task, name)) for name in BATCH_MEMBERS)


def _is_torch_loss(value: Any) -> bool:
    if isinstance(value, nn.Module):
        has_hooks = value._forward_hooks or value._forward_pre_hooks  # pyright: ignore[reportPrivateUsage]: no public accessor
        return type(value).__module__ == nn.CrossEntropyLoss.__module__ and not has_hooks
    return value is None or (inspect.isfunction(value) and is_torch_or_python(value))


def _names_used_by(task: Any, members: Iterable[str]) -> tuple[set[str], list[Any]]:
    """Return the names in these members' code, and the state that they have in global variables.

    This includes the code of the task's methods that they name, and of the functions in their own file.
    """
    names = set(members)
    other_methods = {name for name in _OTHER_METHODS if _function_of(_stored_value(task, name))}
    global_values: list[Any] = []
    visited: set[FunctionType] = set()
    pending = [_stored_value(task, name) for name in names]
    while pending:
        function = _function_of(pending.pop())
        if function is None or function in visited or is_torch_or_python(function):
            continue

        visited.add(function)
        pending.append(getattr(function, "__wrapped__", None))  # the function below a decorator
        if assigned := assigned_globals(function.__code__):
            global_values.append(Variables(function.__globals__, assigned))
        for name in names_in(function.__code__) - other_methods:
            names.add(name)
            pending.append(_stored_value(task, name))
            global_value = function.__globals__.get(name)
            if isinstance(global_value, _GLOBAL_STATE):
                global_values.append(global_value)
            elif inspect.isfunction(global_value) and global_value.__globals__ is function.__globals__:
                pending.append(global_value)
    return names, global_values


def _stored_value(task: Any, name: str) -> Any:
    """Return an attribute of the task or its class, or None, without calling a property."""
    own_attributes: dict[str, Any] = getattr(task, "__dict__", {})
    if name in own_attributes:
        return own_attributes[name]
    if hasattr(type(task), "__getattr__") and not hasattr(type(task), name):  # a module, or a wrapper of a task
        return getattr(task, name, None)
    return getattr(type(task), name, None)


def _function_of(value: Any) -> FunctionType | None:
    """Return the Python function behind a method, a property or a `partial`, or None if there is none."""
    if inspect.ismethod(value):
        return _function_of(value.__func__)
    if isinstance(value, property):
        return _function_of(value.fget)
    if isinstance(value, partial | cached_property):
        return _function_of(value.func)
    return value if inspect.isfunction(value) else None
