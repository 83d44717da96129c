"""Finds and creates the Flower strategies that a recipe can name.

Only strategies installed on the coordinator's machine can be named: flwr's own by their class in lower case
("fedyogi"), and entry points of packages in the group "murmur.strategies". flwr is imported when one is first created,
with telemetry turned off.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from copy import deepcopy
from functools import partial
from importlib.metadata import entry_points
from typing import TYPE_CHECKING, Any

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe_sections import Strategy
from murmur.protocol.system.flower import quiet, set_task_identity, telemetry_off

if TYPE_CHECKING:
    from flwr.serverapp.strategy import Strategy as FlowerStrategy

GROUP = "murmur.strategies"
# these wrap a strategy, which no option can express, or have no tensors
_NOT_BY_NAME = ("DifferentialPrivacy", "FedXgb")


def name_for(given: Any) -> tuple[str, bool]:
    """A name for a strategy that was passed in Python, and whether an installed one with this name is the same.

    given: a class, a function, or a strategy.
    """
    known = _installed()
    name = _name_of(given)
    if name not in known:
        return name, False
    return (name, True) if known[name]() is given else (f"{name}-2", False)


def names() -> tuple[str, ...]:
    """All strategies that a recipe can name on this machine."""
    return tuple(sorted(_installed()))


def build(strategy: Strategy) -> FlowerStrategy:
    """Create the strategy that a recipe names, or that was passed with it, with its options.

    Raises OperatorError for a name that is not installed, invalid options, and objects that are not a Strategy of
    `flwr.serverapp.strategy`.
    """
    known = _built_in()
    name = strategy.flower
    given = strategy.given
    if given is None and name not in known:
        known = _installed()
    from flwr.serverapp.strategy import Strategy as FlowerStrategy

    if given is None and name not in known:
        raise OperatorError(
            f"no Flower strategy {name!r} is installed here; there are {', '.join(sorted(known))}. Others are entry "
            f'points of the group "{GROUP}". To resume a simulation with your own strategy, pass the strategy again'
        )
    try:
        with quiet():
            made = _made(known[name]() if given is None else given, strategy.flower_options)
    except Exception as error:
        said = f"{type(error).__name__}: {error}"
        raise OperatorError(f"the Flower strategy {name!r} cannot be created with these options: {said}") from error
    if not isinstance(made, FlowerStrategy):
        raise OperatorError(
            f"{name!r} gives a {type(made).__module__}.{type(made).__name__}, and not a "
            "flwr.serverapp.strategy.Strategy, which has aggregate_train; legacy strategies (aggregate_fit) are "
            "not supported"
        )
    return made


def _name_of(given: Any) -> str:
    """A name for a recipe, derived from the class or function."""
    while isinstance(given, partial):
        given = given.func
    name = getattr(given, "__name__", type(given).__name__).lower()
    return re.sub(r"[^a-z0-9_.-]+", "-", name).strip("-_.")[:50].replace("lambda", "strategy") or "strategy"


def _made(given: Any, options: Mapping[str, Any]) -> Any:
    """A new strategy in its initial state. Objects are copied."""
    if isinstance(given, type):
        return given(**options)
    if not callable(given):
        if options:
            raise TypeError("options are for a class or a function")
        return deepcopy(given)
    made = given(**options)
    return deepcopy(made) if given(**options) is made else made


def _installed() -> dict[str, Callable[[], Any]]:
    """flwr's own strategies, and those of installed packages. Slow: it reads the metadata of every package."""
    return {point.name: point.load for point in entry_points(group=GROUP)} | _built_in()


def _built_in() -> dict[str, Callable[[], Any]]:
    telemetry_off()
    set_task_identity()
    import flwr.serverapp.strategy as own

    kinds = ((name, getattr(own, name)) for name in own.__all__ if not name.startswith(_NOT_BY_NAME))
    found: dict[str, Callable[[], Any]] = {}
    for name, kind in kinds:
        if isinstance(kind, type) and issubclass(kind, own.Strategy) and not kind.__abstractmethods__:
            found[name.lower()] = lambda kind=kind: kind
    return found
