"""Replaces a function of a library within a block."""

import inspect
from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import wraps
from typing import Any


@contextmanager
def replacing(owner: object, name: str, replacement: Callable[..., Any]) -> Generator[None]:
    """Make the calls of a function, a method or a property go to `replacement(original, *arguments)`."""
    definition = inspect.getattr_static(owner, name)
    is_property = isinstance(definition, property)
    original: Any = definition.fget if is_property else getattr(owner, name)
    is_inherited = name not in vars(owner)

    @wraps(original)
    def dispatch(*arguments: Any, **options: Any) -> Any:
        return replacement(original, *arguments, **options)

    setattr(owner, name, definition.getter(dispatch) if is_property else dispatch)
    try:
        yield
    finally:
        if is_inherited:
            delattr(owner, name)
        else:
            setattr(owner, name, definition)
