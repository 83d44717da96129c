"""Finds the mods of a Flower app that add privacy noise."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from typing import Any


def has_local_dp_mod(app: Any) -> bool:
    """Return whether a ClientApp, or one of its functions, has either of Flower's two classes `LocalDpMod`."""
    mods = [*app._mods]
    for function in app._registered_funcs.values():
        mods += _mods_around(function)
    return any(kind.__name__ == "LocalDpMod" for mod in mods for kind in type(mod).__mro__)


def _mods_around(function: Any) -> Iterator[Any]:
    """Yield the mods of a registered function. Flower keeps each in a closure, together with the function inside."""
    while inspect.isfunction(function) and "_mod" in function.__code__.co_freevars:
        variables = inspect.getclosurevars(function).nonlocals
        yield variables["_mod"]
        function = variables.get("_ffn")
