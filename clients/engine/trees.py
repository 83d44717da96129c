"""Walks through the nested containers of a batch or a model's output.

Containers are mappings, lists, tuples, named tuples, dataclasses, `SimpleNamespace`, and classes that are registered
with torch's `_pytree`. Everything else is a leaf. `_pytree` alone would treat dataclasses and most mappings, such as a
tokenizer's output, as leaves.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Mapping, MutableMapping
from dataclasses import fields, is_dataclass
from types import SimpleNamespace
from typing import Any

from torch import Tensor
from torch.utils import _pytree  # pyright: ignore[reportPrivateUsage]: torch's own public functions are built on it


def map_members(value: Any, change: Callable[[Any], Any], *, leaf: Callable[[Any], Any]) -> Any:
    """Return a new container of the same class with `change` applied to each member, or `leaf(value)` for a leaf."""
    if isinstance(value, Mapping):
        return _mapping_like(value, {key: change(member) for key, member in value.items()})
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return type(value)._make(map(change, value))  # pyright: ignore[reportAttributeAccessIssue]: a named tuple
    if isinstance(value, tuple | list):
        return type(value)([change(member) for member in value])
    if isinstance(value, SimpleNamespace):
        return _copy_with_attributes(value, [*vars(value)], change)
    if is_dataclass(value) and not isinstance(value, type):
        names = [field.name for field in fields(value) if hasattr(value, field.name)]
        return _copy_with_attributes(value, names, change)
    if not _pytree.tree_is_leaf(value):
        return _pytree.tree_map(change, value, is_leaf=lambda member: member is not value)
    return leaf(value)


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
    holds_tensors = callable(getattr(leaf, "to", None))  # such as a batch of graphs
    return copy.deepcopy(leaf) if holds_tensors else leaf


def _mapping_like(original: Mapping[Any, Any], members: dict[Any, Any]) -> Mapping[Any, Any]:
    """Return the members in a mapping of the original's class; in a dict if that class can't be built from one."""
    if type(original) is dict:
        return members

    # A copy keeps what a constructor would lose, such as a default factory. Only these classes are known to give
    # a copy its own storage.
    if isinstance(original, MutableMapping) and (isinstance(original, dict) or hasattr(original, "__copy__")):
        duplicate = copy.copy(original)
        for key, member in members.items():
            duplicate[key] = member
        return duplicate

    try:
        return type(original)(members)  # pyright: ignore[reportCallIssue]: most mappings take a dict
    except TypeError:
        return members


def _copy_with_attributes(original: Any, names: Iterable[str], change: Callable[[Any], Any]) -> Any:
    """Copy an object and change these attributes, also if it is frozen. Its `__post_init__` does not run again."""
    duplicate = copy.copy(original)
    for name in names:
        object.__setattr__(duplicate, name, change(getattr(original, name)))
    return duplicate
