"""Walks through the nested containers of a batch or a model's output.

Containers are mappings, lists, tuples, named tuples, dataclasses, `SimpleNamespace`, and classes that are registered
with torch's `_pytree`. Everything else is a leaf. `_pytree` alone would treat dataclasses and most mappings, such as a
tokenizer's output, as leaves.
"""

import copy
from collections import UserList
from collections.abc import Callable, Iterable, Mapping, MutableMapping
from dataclasses import fields, is_dataclass
from functools import cached_property
from types import SimpleNamespace
from typing import Any

from torch import Tensor, nn
from torch.utils import _pytree  # pyright: ignore[reportPrivateUsage]: torch's own public functions are built on it


def map_members(value: Any, change: Callable[[Any], Any], *, leaf: Callable[[Any], Any]) -> Any:
    """Return a new container of the same class with `change` applied to each member, or `leaf(value)` for a leaf."""
    if isinstance(value, Mapping):
        members = {key: change(member) for key, member in value.items()}
        if type(value) is dict:
            return members
        return _with_attributes(_mapping_like(value, members), value, change, value.values(), members.values())

    if isinstance(value, tuple | list | UserList):
        items = [change(member) for member in value]
        if type(value) in (tuple, list):
            return type(value)(items)
        return _with_attributes(_sequence_like(value, items), value, change, value, items)

    if isinstance(value, SimpleNamespace) or (is_dataclass(value) and not isinstance(value, type)):
        return _record_like(value, change)
    if not _pytree.tree_is_leaf(value):
        return _pytree.tree_map(change, value, is_leaf=lambda member: member is not value)
    return leaf(value)


def moves_itself(value: Any) -> bool:
    """Return whether a batch's class has a method `to`. A module in an output belongs to the model, and never moves."""
    return callable(getattr(type(value), "to", None)) and not isinstance(value, nn.Module)


def map_leaves(value: Any, change: Callable[[Any], Any]) -> Any:
    """Return the same structure with `change` applied to each leaf. The value itself stays as it is."""
    if isinstance(value, Tensor):
        return change(value)
    return map_members(value, lambda member: map_leaves(member, change), leaf=change)


def change_tensors(value: Any, change: Callable[[Tensor], Any]) -> Any:
    """Return the same structure with `change` applied to each tensor."""
    return map_leaves(value, lambda leaf: change(leaf) if isinstance(leaf, Tensor) else leaf)


def leaves_of(value: Any) -> list[Any]:
    """Return all leaves, in the order in which `map_leaves` visits them."""
    leaves: list[Any] = []

    def collect(leaf: Any) -> Any:
        leaves.append(leaf)
        return leaf

    map_leaves(value, collect)
    return leaves


def tensors_of(value: Any) -> list[Tensor]:
    """Return the leaves that are tensors."""
    return [leaf for leaf in leaves_of(value) if isinstance(leaf, Tensor)]


def with_leaves(value: Any, leaves: Iterable[Any]) -> Any:
    """Return the structure of `value` with other leaves, given in the order of `leaves_of`."""
    remaining = iter(leaves)
    return map_leaves(value, lambda _: next(remaining))


def select_rows(value: Any, rows: slice) -> Any:
    """Return a batch with only these rows of each tensor."""
    return change_tensors(value, lambda tensor: tensor[rows])


def clone_tensors(value: Any) -> Any:
    """Copy a batch that is needed again, because a model may change its input in place."""
    return map_leaves(value, _clone_leaf)


def _clone_leaf(leaf: Any) -> Any:
    if isinstance(leaf, Tensor):
        return leaf.clone()
    return copy.deepcopy(leaf) if moves_itself(leaf) else leaf


def _mapping_like(original: Mapping[Any, Any], members: dict[Any, Any]) -> Mapping[Any, Any]:
    """Return the members in a mapping of the original's class; in a dict if that class can't be built from one."""
    # A copy keeps what a constructor would lose, such as a default factory. Only these classes are known to give
    # a copy its own storage.
    if isinstance(original, MutableMapping) and (isinstance(original, dict) or hasattr(type(original), "__copy__")):
        duplicate = copy.copy(original)
        for key, member in members.items():
            duplicate[key] = member
        return duplicate

    try:
        return type(original)(members)  # pyright: ignore[reportCallIssue]: most mappings take a dict
    except TypeError:
        return members


def _sequence_like(original: Any, items: list[Any]) -> Any:
    """Return the items in a list or tuple of the original's class, whose constructor may take other arguments."""
    if not isinstance(original, tuple):
        duplicate = copy.copy(original)
        duplicate[:] = items
        return duplicate
    try:
        return tuple.__new__(type(original), items)
    except TypeError:  # the class is written in C, such as torch.Size
        return type(original)(items)


def _with_attributes(
    duplicate: Any, original: Any, change: Callable[[Any], Any], members: Iterable[Any], changed: Iterable[Any]
) -> Any:
    """Give a rebuilt mapping or sequence the original's attributes that are tensors or other names for its members."""
    attributes = _attributes(original)
    if not hasattr(original, "__dict__") or type(duplicate) is not type(original):
        return duplicate
    if vars(original) is original:  # a dict whose keys are its attributes
        duplicate.__dict__ = duplicate
        return duplicate

    changed_by_id = dict(zip(map(id, members), changed, strict=True))
    _forget_cached(duplicate)
    for name, attribute in attributes.items():
        if id(attribute) in changed_by_id:
            vars(duplicate)[name] = changed_by_id[id(attribute)]
        elif isinstance(attribute, Tensor):
            vars(duplicate)[name] = change(attribute)
        else:
            vars(duplicate).setdefault(name, attribute)
    return duplicate


def _record_like(original: Any, change: Callable[[Any], Any]) -> Any:
    """Copy a dataclass or namespace, also a frozen one, and change all its attributes. `__post_init__` does not run."""
    field_names = [field.name for field in fields(original)] if is_dataclass(original) else []
    names = dict.fromkeys([*field_names, *_attributes(original)])

    duplicate = copy.copy(original)
    _forget_cached(duplicate)
    for name in names:
        if hasattr(original, name):
            object.__setattr__(duplicate, name, change(getattr(original, name)))
    return duplicate


def _attributes(value: Any) -> dict[str, Any]:
    """Return an object's own attributes, without the values of cached properties."""
    attributes: dict[str, Any] = getattr(value, "__dict__", {})
    return {name: member for name, member in attributes.items() if not _is_cached(value, name)}


def _forget_cached(duplicate: Any) -> None:
    """Delete the values of cached properties, which belong to the original's members."""
    for name in [name for name in getattr(duplicate, "__dict__", ()) if _is_cached(duplicate, name)]:
        del vars(duplicate)[name]


def _is_cached(value: Any, name: Any) -> bool:
    return isinstance(name, str) and isinstance(getattr(type(value), name, None), cached_property)
