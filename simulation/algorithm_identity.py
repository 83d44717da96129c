"""Identifies an algorithm by its content, so that an edited class is recognized, also in a notebook without a file.

The hash covers the syntax trees of the class's functions, of functions and classes that they use from the same module,
constants of that module, closures, and the options. Comments don't count.
"""

import ast
import inspect
import textwrap
from argparse import Namespace
from collections.abc import Iterator, Mapping
from dataclasses import is_dataclass
from enum import Enum
from functools import partial
from numbers import Number
from pathlib import PurePath
from types import CodeType, FunctionType, MemberDescriptorType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from pydantic import BaseModel
from torch import Tensor

from murmur.aggregation.algorithm.base import Algorithm
from murmur.protocol.encoding import sha256_hex

_HASHED_BY_REPR = bool | int | float | str | bytes | tuple | list | dict | frozenset | set | None
_SCALAR = bool | int | float | str | bytes | None
_SELF_DESCRIBING = np.generic | PurePath | Enum | Number | range | slice | torch.dtype
_RECORDS = Namespace | SimpleNamespace | BaseModel
_MAX_PLAIN_DEPTH = 8  # a list may contain itself
# The hashes of stored runs name the modules of Murmur's public functions and classes as release 0.3.0 did.
_HASHED_MODULES = {
    "murmur.engine.flower.client_app": "murmur.clients.flower.client_app",
    "murmur.engine.flower.task": "murmur.clients.flower.task",
    "murmur.engine.loss.task_weights": "murmur.clients.engine.loss.task_weights",
    "murmur.engine.model.local_state": "murmur.clients.engine.model.local_state",
    "murmur.engine.model.lora": "murmur.clients.engine.model.lora",
    "murmur.engine.task.check_result": "murmur.clients.checks.check_result",
    "murmur.engine.task.contract": "murmur.clients.contract",
    "murmur.engine.task.task": "murmur.clients.task",
    "murmur.engine.training.custom_loop": "murmur.clients.engine.training.custom_loop",
}


def fingerprint(algorithm: Algorithm, *, with_settings: bool = False) -> str:
    """Return the SHA-256 of the algorithm's code and options. Other objects count only by their type.

    Args:
        with_settings: Also look into those objects, such as parsed command-line arguments. Stored runs have the hash
            without them, so that one must never change.
    """
    module = type(algorithm).__module__
    content = _ContentWithSettings(module) if with_settings else _Content(module)
    content.add_algorithm(algorithm)
    options = sorted((name, repr(value)) for name, value in vars(algorithm).items())
    return sha256_hex(repr([*content.parts, options]).encode())


def _tree_text(tree: ast.AST) -> str:
    """Return a syntax tree as Python 3.11 wrote it: with empty lists, except for those of type parameters."""
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef) and not node.type_params:
            del node.type_params
    return ast.dump(tree, show_empty=True)


class _Content:
    """Collects descriptions of everything that a class depends on in its own module, as `parts`."""

    def __init__(self, module: str) -> None:
        self.parts: list[tuple[Any, ...]] = []
        self._module = module
        self._seen = set[Any]()

    def add_algorithm(self, algorithm: Algorithm) -> None:
        self._add_class(type(algorithm))

    def _add_class(self, cls: type[Any]) -> None:
        """Add a class and its parents, up to `Algorithm`."""
        if cls in self._seen:
            return
        self._seen.add(cls)
        for base in cls.__mro__:
            if base in (Algorithm, object):
                break
            for name, value in sorted(vars(base).items()):
                if self._counts_member(base, name, value):
                    self._add_value(value, f"{base.__name__}.{name}")

    def _counts_member(self, cls: type[Any], name: str, value: Any) -> bool:
        return not name.startswith("__") or name == "__call__"

    def _is_own(self, definition: FunctionType | type[Any]) -> bool:
        return definition.__module__ in ("__main__", self._module)

    def _add_value(self, value: Any, name: str) -> None:
        """Add a named value: the module's own functions and classes by their content, imported ones by their name.

        Tensors and arrays count by their bytes, values of built-in types by their `repr`, and all others by their type.
        """
        if isinstance(value, staticmethod | classmethod):
            value = value.__func__
        if isinstance(value, property):
            value = value.fget

        if isinstance(value, FunctionType | type) and not self._is_own(value):
            self.parts.append((name, _HASHED_MODULES.get(value.__module__, value.__module__), value.__qualname__))
        elif isinstance(value, FunctionType):
            self._add_function(value, name)
        elif isinstance(value, type):
            self._add_class(value)
        elif isinstance(value, ModuleType):
            self.parts.append((name, value.__name__))
        elif isinstance(value, Tensor | np.ndarray):
            array = np.asarray(value.detach() if isinstance(value, Tensor) else value)
            self.parts.append((name, array.dtype.str, array.shape, sha256_hex(array.tobytes())))
        else:
            self._add_object(value, name)

    def _add_object(self, value: Any, name: str) -> None:
        self.parts.append((name, repr(value) if isinstance(value, _HASHED_BY_REPR) else type(value).__qualname__))

    def _add_function(self, function: FunctionType, name: str) -> None:
        """Add a function once: its syntax tree or else its bytecode, its defaults, its closure and its globals."""
        code = function.__code__
        if code in self._seen:
            return
        self._seen.add(code)

        tree = _syntax_tree(function)
        description = _tree_text(tree) if tree else repr((code.co_code, code.co_names))
        self.parts.append((name, description))
        self._add_value(function.__defaults__ or (), f"{name}()")
        for variable, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            if variable != "__class__":
                self._add_value(cell.cell_contents, f"{name}.{variable}")
        for global_name in sorted(set(_used_names(code)) & function.__globals__.keys()):
            self._add_value(function.__globals__[global_name], global_name)


class _ContentWithSettings(_Content):
    """Adds what objects hold, special methods and wrapped functions. Without any, its parts are those of `_Content`."""

    def __init__(self, module: str) -> None:
        super().__init__(module)
        self._visited: dict[int, Any] = {}  # by their ids, which stay unique while the objects are held here

    def add_algorithm(self, algorithm: Algorithm) -> None:
        super().add_algorithm(algorithm)
        self._add_members(vars(algorithm), "self", skip_plain=True)

    def _counts_member(self, cls: type[Any], name: str, value: Any) -> bool:
        # An algorithm's own special methods are generated from its options, which already count.
        is_written_method = isinstance(value, FunctionType) and not issubclass(cls, Algorithm)
        if name == "__annotate_func__":  # with slots, it leads to a discarded class, which the collector empties
            return False
        return super()._counts_member(cls, name, value) or is_written_method

    def _add_function(self, function: FunctionType, name: str) -> None:
        if not self._visit(function):
            return
        self._seen.discard(function.__code__)  # all functions with one decorator share the code of its wrapper
        super()._add_function(function, name)
        self._add_members(function.__kwdefaults__ or {}, f"{name}()")
        if _syntax_tree(function) is None:
            self.parts.append((name, [*_constants(function.__code__)]))

    def _add_object(self, value: Any, name: str) -> None:
        if _is_plain(value):
            super()._add_object(value, name)
        elif isinstance(value, _SELF_DESCRIBING):
            self.parts.append((name, repr(value)))
        elif self._visit(value):
            self.parts.append((name, type(value).__qualname__))
            self._add_members(self._members_of(value), name)

    def _add_members(self, members: Mapping[Any, Any], name: str, *, skip_plain: bool = False) -> None:
        for key, member in members.items():
            if not (skip_plain and _is_plain(member)):
                self._add_value(member, f"{name}.{key}")

    def _members_of(self, value: Any) -> Mapping[Any, Any]:
        """Return what decides an object's behaviour, by names."""
        if isinstance(value, partial):
            return {"function": value.func, "arguments": value.args, "keywords": value.keywords}
        if isinstance(value, MethodType):
            return {"function": value.__func__, "self": value.__self__}
        if isinstance(value, Mapping):
            return value
        if isinstance(value, list | tuple):
            return dict(enumerate(value))
        if isinstance(value, set | frozenset):
            return dict(enumerate(sorted(value, key=repr)))

        attributes = _attributes(value)
        if self._is_own(type(value)):
            return {"type": type(value), **attributes}
        if "__wrapped__" in attributes:
            return {"function": attributes["__wrapped__"]}
        if isinstance(value, _RECORDS) or is_dataclass(value):
            return attributes
        # A library's other objects, such as loggers, lead to state that changes during a run.
        return {key: member for key, member in attributes.items() if _is_plain(member) and not key.startswith("_")}

    def _visit(self, value: Any) -> bool:
        """Return whether this is the first time that the object is met."""
        is_new = id(value) not in self._visited
        self._visited[id(value)] = value
        return is_new


def _is_plain(value: Any, depth: int = 0) -> bool:
    """Return whether a value consists of built-in types, whose `repr` is complete and the same in each process."""
    if type(value) is dict:
        value = [*value, *value.values()]
    if type(value) in (list, tuple):
        return depth < _MAX_PLAIN_DEPTH and all(_is_plain(member, depth + 1) for member in value)
    return isinstance(value, _SCALAR)


def _attributes(value: Any) -> dict[str, Any]:
    """Return an object's attributes, also those in slots."""
    members = (member for cls in type(value).__mro__ for member in vars(cls).values())
    slots = [member.__name__ for member in members if isinstance(member, MemberDescriptorType)]
    in_slots = {name: getattr(value, name, None) for name in slots if not name.startswith("__")}
    return {**getattr(value, "__dict__", {}), **in_slots}


def _syntax_tree(function: FunctionType) -> ast.Module | None:
    try:
        return ast.parse(textwrap.dedent(inspect.getsource(function)))
    except OSError, SyntaxError, TypeError:  # no source, or a lambda inside an expression
        return None


def _constants(code: CodeType) -> Iterator[Any]:
    """Yield the constants of the code and the bytecode of its inner functions, which the code's own bytecode lacks."""
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant.co_code, constant.co_names
            yield from _constants(constant)
        else:
            yield sorted(map(repr, constant)) if isinstance(constant, frozenset) else constant


def _used_names(code: CodeType) -> Iterator[str]:
    """Yield the global and attribute names that the code uses, including in its inner functions."""
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _used_names(constant)
