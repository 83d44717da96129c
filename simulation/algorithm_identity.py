"""Identifies an algorithm by its content, so that an edited class is recognized, also in a notebook without a file.

The hash covers the syntax trees of the class's functions, of functions and classes that they use from the same module,
constants of that module, closures, and the options. Comments don't count.
"""

from __future__ import annotations

import ast
import inspect
import textwrap
from collections.abc import Iterator
from types import CodeType, FunctionType, ModuleType
from typing import Any

import numpy as np
from torch import Tensor

from murmur.aggregation.algorithm.base import Algorithm
from murmur.protocol.encoding import sha256_hex

_PLAIN = bool | int | float | str | bytes | tuple | list | dict | frozenset | set | None


def fingerprint(algorithm: Algorithm) -> str:
    """SHA-256 of the algorithm's content. Objects of other libraries count only by type."""
    found = _Found(type(algorithm).__module__)
    found.kind(type(algorithm))
    return sha256_hex(repr([*found.parts, sorted((k, repr(v)) for k, v in vars(algorithm).items())]).encode())


class _Found:
    def __init__(self, module: str) -> None:
        self.parts: list[tuple[Any, ...]] = []
        self._module = module
        self._seen = set[Any]()

    def kind(self, kind: type[Any]) -> None:
        """Add a class and its parents, up to `Algorithm`."""
        if kind in self._seen:
            return
        self._seen.add(kind)
        for base in kind.__mro__:
            if base in (Algorithm, object):
                break
            for name, value in sorted(vars(base).items()):
                if not name.startswith("__") or name == "__call__":
                    self._value(value, f"{base.__name__}.{name}")

    def _value(self, value: Any, name: str) -> None:
        if isinstance(value, staticmethod | classmethod):
            value = value.__func__
        if isinstance(value, property):
            value = value.fget
        if isinstance(value, FunctionType | type) and value.__module__ not in ("__main__", self._module):
            self.parts.append((name, value.__module__, value.__qualname__))
        elif isinstance(value, FunctionType):
            self._function(value, name)
        elif isinstance(value, type):
            self.kind(value)
        elif isinstance(value, ModuleType):
            self.parts.append((name, value.__name__))
        elif isinstance(value, Tensor | np.ndarray):
            array = np.asarray(value.detach() if isinstance(value, Tensor) else value)
            self.parts.append((name, array.dtype.str, array.shape, sha256_hex(array.tobytes())))
        else:
            self.parts.append((name, repr(value) if isinstance(value, _PLAIN) else type(value).__qualname__))

    def _function(self, function: FunctionType, name: str) -> None:
        code = function.__code__
        if code in self._seen:
            return
        self._seen.add(code)
        self.parts.append((name, _syntax(function)))
        self._value(function.__defaults__ or (), f"{name}()")
        for free, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            if free != "__class__":
                self._value(cell.cell_contents, f"{name}.{free}")
        for used in sorted(set(_names(code)) & function.__globals__.keys()):
            self._value(function.__globals__[used], used)


def _syntax(function: FunctionType) -> str:
    try:
        return ast.dump(ast.parse(textwrap.dedent(inspect.getsource(function))))
    except (OSError, SyntaxError, TypeError):  # no source, or a lambda inside an expression
        return repr((function.__code__.co_code, function.__code__.co_names))


def _names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names(constant)
