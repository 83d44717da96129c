"""Caches that let the coordinators of one process share what SQLAlchemy and FastAPI derive from the code.

A real process has one database and one app. A worker has a thousand, and each would derive the same again.
"""

import inspect
from collections.abc import Callable, Hashable
from functools import lru_cache
from typing import Any

import pytest
from fastapi.dependencies import utils as dependencies
from sqlalchemy import Engine
from sqlalchemy.util import LRUCache

from murmur.coordinator.store.sql import database

ENTRIES = 4096  # more than the coordinator has statements, or parameters of routes


def share_compiled_statements(patch: pytest.MonkeyPatch) -> None:
    """Compile each SQL statement once for each kind of database."""
    open_engine = database.open_engine
    statements = _Statements(ENTRIES)

    def open_with_cache(url: str) -> Engine:
        engine = open_engine(url)
        engine.update_execution_options(compiled_cache=statements)
        return engine

    patch.setattr(database, "open_engine", open_with_cache)


def share_route_parameters(patch: pytest.MonkeyPatch) -> None:
    """Read the signature of each route once, and build one validator for each of its parameters."""
    read_signature = _cached(dependencies.get_typed_signature)

    def signature_of(call: Callable[..., Any]) -> inspect.Signature:
        if not inspect.ismethod(call):
            return read_signature(call)
        unbound = read_signature(call.__func__)
        _self, *parameters = unbound.parameters.values()
        return unbound.replace(parameters=parameters)

    patch.setattr(dependencies, "get_typed_signature", signature_of)
    patch.setattr(dependencies, "analyze_param", _cached(dependencies.analyze_param))


class _Statements(LRUCache):
    """SQLAlchemy's keys start with an engine's own dialect object. Here, its name takes that place."""

    def get(self, key: tuple[Any, ...], default: Any = None) -> Any:
        dialect, *statement = key
        return super().get((dialect.name, *statement), default)

    def __setitem__(self, key: tuple[Any, ...], compiled: Any) -> None:
        dialect, *statement = key
        super().__setitem__((dialect.name, *statement), compiled)


def _cached(function: Callable[..., Any]) -> Callable[..., Any]:
    """Like `lru_cache`, but a call with a list or another unhashable argument passes through."""
    with_cache = lru_cache(ENTRIES, typed=True)(function)

    def call(*arguments: Hashable, **keywords: Hashable) -> Any:
        try:
            hash((*arguments, *keywords.values()))
        except TypeError:
            return function(*arguments, **keywords)
        return with_cache(*arguments, **keywords)

    return call
