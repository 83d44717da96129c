"""The algorithm of a simulation: an object from the caller, or an installed file that the recipe names."""

from __future__ import annotations

from murmur.aggregation.algorithm.base import Algorithm
from murmur.aggregation.algorithm.declared import options_of
from murmur.aggregation.algorithm.installed import digest, installed, make
from murmur.aggregation.strategies import of_page
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe_sections import BUILT_IN, Strategy
from murmur.rounds.algorithms import with_weighting

from .algorithm_identity import fingerprint


def resolve(algorithm: Algorithm, base: Strategy | None) -> tuple[Strategy, Algorithm | None]:
    """The recipe's strategy for this algorithm, and the algorithm itself unless it is built into the engine.

    base: its weighting and server optimizer are kept.
    """
    if not isinstance(algorithm, Algorithm):  # pyright: ignore[reportUnnecessaryIsInstance]: users write it
        raise OperatorError(f"algorithm is a {type(algorithm).__name__}: give an object, as in FedDyn(alpha=0.1)")
    if (built_in := of_page(algorithm, base)) is not None:
        return built_in, None
    name = type(algorithm).__name__.lower()
    about = {
        "name": f"my-{name}" if name in BUILT_IN else name,
        "options": options_of(algorithm),
        "sha256": fingerprint(algorithm),
    }
    return with_weighting(algorithm, Strategy.model_validate((base or Strategy()).model_dump() | about)), algorithm


def named(strategy: Strategy) -> tuple[Strategy, Algorithm]:
    """An installed algorithm, by its name in a recipe.

    Raises OperatorError if it is missing or its file has changed.
    """
    files = installed({})
    if strategy.name not in files:
        raise OperatorError(
            f"no algorithm {strategy.name!r} is installed ({', '.join(files)}): call simulate(algorithm=…) "
            "with an object of your own class"
        )
    algorithm = make(files[strategy.name], strategy.options, sha256=strategy.sha256)
    settled = strategy.model_copy(update={"sha256": digest(files[strategy.name])})
    return with_weighting(algorithm, settled), algorithm


def resumed(strategy: Strategy, given: Algorithm | None) -> Algorithm | None:
    """The algorithm of a resumed run; None if it is built into the engine.

    given: by the caller. Raises OperatorError unless it is the one that the run started with.
    """
    if not strategy.custom:
        return None
    files = installed({})
    if given is None and strategy.name in files and digest(files[strategy.name]) == strategy.sha256:
        return named(strategy)[1]
    if given is None:
        raise OperatorError(
            f"the run has an algorithm of its own, {strategy.name!r}: give algorithm= the same object again"
        )
    if fingerprint(given) != strategy.sha256:
        raise OperatorError(
            f"the run began with another {type(given).__name__}: its code or options have changed since. Restore them, "
            "or start a new run"
        )
    return given


def resumed_flower(strategy: Strategy, passed: Strategy) -> Strategy:
    """The strategy of a resumed run. If it is the caller's own Flower strategy, `passed` must have it again.

    Raises OperatorError without it.
    """
    if not strategy.flower:
        return strategy
    from murmur.aggregation.flower.installed import build  # imports flwr

    found = strategy.with_given(passed.given if passed.flower == strategy.flower else None)
    build(found)
    return found
