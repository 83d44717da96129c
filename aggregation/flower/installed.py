"""The Flower strategies that a recipe can name, and their creation.

Only strategies installed on the coordinator's machine can be named: flwr's own by their class in lower case
("fedyogi"), and entry points of packages in the group "murmur.strategies". flwr is imported when one is first created,
with telemetry turned off.
"""

import re
from collections.abc import Callable, Mapping
from copy import deepcopy
from functools import partial
from importlib.metadata import entry_points
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.rounds import Strategy
from murmur.protocol.system.flower import quiet, set_task_identity, telemetry_off

if TYPE_CHECKING:
    from flwr.serverapp.strategy import Strategy as FlowerStrategy

GROUP = "murmur.strategies"
# these wrap a strategy, which no option can express, or have no tensors
_NOT_BY_NAME = ("DifferentialPrivacy", "FedXgb")


def name_for(source: Any) -> tuple[str, bool]:
    """Return a recipe's name for a class, function or strategy, and whether it is the installed one of that name.

    If the name belongs to another installed strategy, it gets the suffix "-2".
    """
    loaders = _installed()
    name = _name_of(source)
    if name not in loaders:
        return name, False
    if loaders[name]() is source:
        return name, True
    return f"{name}-2", False


def names() -> tuple[str, ...]:
    """Return the names of all strategies that a recipe can use on this machine."""
    return tuple(sorted(_installed()))


def require_flwr() -> None:
    """Raise OperatorError if flwr is not installed, which a coordinator may choose. This does not import it."""
    if find_spec("flwr") is None:
        raise OperatorError(
            "strategy.flower needs the package flwr, which is not installed at the coordinator. Use strategy.server "
            "or strategy.combine instead, or ask the admin to install Murmur again with flwr, or to build its image "
            "with --build-arg FLWR=yes",
            key="strategy.flower",
        )


def build(strategy: Strategy) -> FlowerStrategy:
    """Create a new Flower strategy with the recipe's options.

    It is made from `strategy.given`, the class, function or object that was passed in Python. Without one,
    `strategy.flower` is looked up among the installed strategies.

    Raises:
        OperatorError: The name is not installed, the options are invalid, or the result is not a Strategy of
            `flwr.serverapp.strategy`.
    """
    loaders = _built_in()
    name = strategy.flower
    given = strategy.given
    if given is None and name not in loaders:
        loaders = _installed()  # slow, so only if flwr has no strategy of this name
    from flwr.serverapp.strategy import Strategy as FlowerStrategy

    if given is None and name not in loaders:
        raise OperatorError(
            f"no Flower strategy {name!r} is installed here; there are {', '.join(sorted(loaders))}. Others are entry "
            f'points of the group "{GROUP}". To resume a simulation with your own strategy, pass the strategy again'
        )

    try:
        # Hide Flower's log messages below ERROR.
        with quiet():
            source = loaders[name]() if given is None else given
            instance = _instantiate(source, strategy.flower_options)
    except Exception as error:
        description = f"{type(error).__name__}: {error}"
        raise OperatorError(
            f"the Flower strategy {name!r} cannot be created with these options: {description}"
        ) from error
    if not isinstance(instance, FlowerStrategy):
        raise OperatorError(
            f"{name!r} gives a {type(instance).__module__}.{type(instance).__name__}, and not a "
            "flwr.serverapp.strategy.Strategy, which has aggregate_train; legacy strategies (aggregate_fit) are "
            "not supported"
        )
    return instance


def _name_of(source: Any) -> str:
    """Derive a name that is valid in a recipe from that of a class or function."""
    while isinstance(source, partial):
        source = source.func
    name = getattr(source, "__name__", type(source).__name__).lower()
    name = re.sub(r"[^a-z0-9_.-]+", "-", name).strip("-_.")[:50]
    return name.replace("lambda", "strategy") or "strategy"


def _instantiate(source: Any, options: Mapping[str, Any]) -> Any:
    """Return a new strategy in its initial state, from a class, a function, or a strategy, which is copied."""
    if isinstance(source, type):
        return source(**options)
    if not callable(source):
        if options:
            raise TypeError("options are for a class or a function")
        return deepcopy(source)

    instance = source(**options)
    returns_shared_object = source(**options) is instance
    return deepcopy(instance) if returns_shared_object else instance


def _installed() -> dict[str, Callable[[], Any]]:
    """Return a loader for each strategy of flwr and of other packages. It is slow: it reads all their metadata."""
    return {point.name: point.load for point in entry_points(group=GROUP)} | _built_in()


def _built_in() -> dict[str, Callable[[], Any]]:
    """Import flwr, and return a loader for each of its concrete strategies, by its class name in lower case."""
    require_flwr()
    telemetry_off()
    set_task_identity()
    import flwr.serverapp.strategy as flwr_strategies

    loaders: dict[str, Callable[[], Any]] = {}
    for name in flwr_strategies.__all__:
        if name.startswith(_NOT_BY_NAME):
            continue
        member = getattr(flwr_strategies, name)
        if isinstance(member, type) and issubclass(member, flwr_strategies.Strategy) and not member.__abstractmethods__:
            loaders[name.lower()] = lambda member=member: member
    return loaders
