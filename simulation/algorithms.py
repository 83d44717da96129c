"""The algorithm of a simulation: an object from the caller, or an installed file that the recipe names."""

from __future__ import annotations

import sys

from murmur.aggregation.algorithm.base import Algorithm, works_at_sites
from murmur.aggregation.algorithm.declared import options_of
from murmur.aggregation.algorithm.installed import digest, included_name, installed
from murmur.aggregation.algorithm.revisions import identity
from murmur.aggregation.strategies import fast_version
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe_sections import BUILT_IN, Strategy
from murmur.rounds.algorithms import resolve_installed, with_weighting

from .algorithm_identity import fingerprint

_OF_ALGORITHM = {"name", "options", "sha256", "mu", "population"}  # keys of [strategy] that an algorithm replaces


def resolve(algorithm: Algorithm, base: Strategy | None) -> tuple[Strategy, Algorithm | None]:
    """The recipe's strategy for this algorithm, and the algorithm itself unless its fast version replaces it.

    base: its algorithm is replaced; its weighting and server optimizer are kept. FedProx, SCAFFOLD and FedNova stay
    with an algorithm that leaves the sites' training to the recipe; raises OperatorError if it has no fast version.
    """
    if not isinstance(algorithm, Algorithm):  # pyright: ignore[reportUnnecessaryIsInstance]: users write it
        raise OperatorError(f"algorithm is a {type(algorithm).__name__}: give an object, as in FedDyn(alpha=0.1)")
    base = base or Strategy()
    included = _included_name(algorithm)
    if base.custom or works_at_sites(algorithm):
        base = Strategy.model_validate(base.model_dump(exclude=_OF_ALGORITHM)).with_given(base.given)
    if included and (fast := fast_version(included, vars(algorithm), base)):
        return fast, None
    if base.name != "fedavg":
        who = "FedAdam with bias_correction=False" if included == "fedadam" else type(algorithm).__name__
        raise OperatorError(
            f'{who} can\'t be combined with strategy.name = "{base.name}": use "fedavg", and to '
            f"keep the sites' training, subclass the algorithm in murmur.algorithms.{base.name}"
        )
    name = included or type(algorithm).__name__.lower()
    about = {
        "name": f"my-{name}" if name in BUILT_IN else name,
        "options": options_of(algorithm),
        "sha256": identity(included) if included else fingerprint(algorithm),
    }
    return with_weighting(algorithm, Strategy.model_validate(base.model_dump() | about)), algorithm


def named(strategy: Strategy) -> tuple[Strategy, Algorithm]:
    """An included algorithm, by its name in a recipe.

    Raises OperatorError if it is missing or has another revision.
    """
    files = installed({})
    if strategy.name not in files:
        raise OperatorError(
            f"no algorithm {strategy.name!r} is installed ({', '.join(files)}): call simulate(algorithm=…) "
            "with an object of your own class"
        )
    return resolve_installed(files[strategy.name], strategy)


def resumed(strategy: Strategy, given: Algorithm | None) -> Algorithm | None:
    """The algorithm of a resumed run; None if it is built into the engine.

    given: by the caller. Raises OperatorError unless it is the one that the run started with.
    """
    if not strategy.custom:
        if given is not None:
            raise OperatorError(
                f"the run began with {strategy.name}, not with {type(given).__name__}: leave the algorithm out, or "
                "start a new run"
            )
        return None
    files = installed({})
    if strategy.name in files and digest(files[strategy.name]) == strategy.sha256:
        began = named(strategy)[1]
        if given is None or (_included_name(given) == strategy.name and vars(given) == vars(began)):
            return began
    elif given is None:
        earlier = ", or use the release that started the run" if strategy.name in files else ""
        raise OperatorError(
            f"the run has a custom algorithm, {strategy.name!r}: pass the same object as algorithm= again{earlier}"
        )
    elif fingerprint(given) == strategy.sha256:
        return given
    raise OperatorError(
        f"the run began with another {type(given).__name__}: its code or options have changed since. Restore them, "
        "or start a new run"
    )


def resumed_flower(strategy: Strategy, passed: Strategy) -> Strategy:
    """The strategy of a resumed run. If it is the caller's own Flower strategy, `passed` must have it again.

    Raises OperatorError without it.
    """
    if not strategy.flower:
        return strategy
    from murmur.aggregation.flower.installed import build  # imports flwr

    strategy = strategy.with_given(passed.given if passed.flower == strategy.flower else None)
    build(strategy)
    return strategy


def _included_name(algorithm: Algorithm) -> str | None:
    """The recipe name of an included algorithm; None for a subclass or a copy."""
    kind = type(algorithm)
    module = vars(sys.modules[kind.__module__]) if kind.__module__ in sys.modules else {}
    return included_name(module.get("__file__") or "") if module.get(kind.__name__) is kind else None
