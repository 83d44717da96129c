"""The algorithm of a simulation: an object from the caller, or an installed file that the recipe names."""

import sys

from murmur.aggregation.algorithm.base import Algorithm, has_site_code
from murmur.aggregation.algorithm.declared import options_of
from murmur.aggregation.algorithm.installed import digest, included_name, installed
from murmur.aggregation.algorithm.revisions import identity
from murmur.aggregation.strategies import fast_version
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.rounds import BUILT_IN, Strategy
from murmur.rounds.algorithms import complete_strategy, resolve_installed

from .algorithm_identity import fingerprint

# The keys of [strategy] that an algorithm replaces.
ALGORITHM_KEYS = {"name", "options", "sha256", "measuring_rounds", "variant", "mu", "population", "population_weight"}


def resolve(algorithm: Algorithm, base: Strategy | None) -> tuple[Strategy, Algorithm | None]:
    """Translate an algorithm object into the recipe's strategy.

    Some included algorithms have a fast version in the engine, which the strategy alone selects.

    Args:
        algorithm: The caller's algorithm.
        base: The strategy so far. Its algorithm is replaced; its server optimizer is kept, and so is its weighting
            unless `algorithm` needs equal weights. FedProx, SCAFFOLD and FedNova stay in effect if `algorithm` leaves
            the sites' training to the recipe.

    Returns:
        The strategy, and the algorithm to run, or None if its fast version replaces it.

    Raises:
        OperatorError: If FedProx, SCAFFOLD or FedNova would stay in effect, but `algorithm` has no fast version.
    """
    if not isinstance(algorithm, Algorithm):  # pyright: ignore[reportUnnecessaryIsInstance]: users write it
        raise OperatorError(f"algorithm is a {type(algorithm).__name__}: give an object, as in FedDyn(alpha=0.1)")

    base = base or Strategy()
    included_as = _included_name(algorithm)
    if base.custom or base.is_auto or has_site_code(algorithm):
        # Reset the base's algorithm to FedAvg. A dump omits the caller's own Flower strategy.
        base = Strategy.model_validate(base.model_dump(exclude=ALGORITHM_KEYS)).with_given(base.given)

    if included_as and (fast_strategy := fast_version(included_as, vars(algorithm), base)):
        return fast_strategy, None
    if not base.is_fedavg:
        label = "FedAdam with bias_correction=False" if included_as == "fedadam" else type(algorithm).__name__
        raise OperatorError(
            f'{label} can\'t be combined with strategy.name = "{base.name}": use "fedavg", and to '
            f"keep the sites' training, subclass the algorithm in murmur.algorithms.{base.name}"
        )

    name = included_as or type(algorithm).__name__.lower()
    algorithm_settings = {
        "name": f"my-{name}" if name in BUILT_IN else name,  # a built-in name would select the engine's version
        "options": options_of(algorithm),
        # An included algorithm is identified by its revision, any other by a hash of its code and options.
        "sha256": identity(included_as) if included_as else fingerprint(algorithm),
    }
    strategy = Strategy.model_validate(base.model_dump() | algorithm_settings)
    return complete_strategy(algorithm, strategy), algorithm


def load_included_algorithm(strategy: Strategy) -> tuple[Strategy, Algorithm]:
    """Load the included algorithm that a strategy names, and return the completed strategy with it.

    Raises:
        OperatorError: If the algorithm is not installed, or has another revision.
    """
    files = installed({})
    if strategy.name not in files:
        raise OperatorError(
            f"no algorithm {strategy.name!r} is installed ({', '.join(files)}): call simulate(algorithm=…) "
            "with an object of your own class"
        )
    return resolve_installed(files[strategy.name], strategy)


def algorithm_for_resume(strategy: Strategy, passed: Algorithm | None) -> Algorithm | None:
    """Return the algorithm with which a run resumes, or None if it is built into the engine.

    An included algorithm is loaded again. The caller's own has to be passed again, and is recognized by its hash.

    Args:
        strategy: The strategy that the run started with.
        passed: The algorithm that the caller passes now, if any.

    Raises:
        OperatorError: If `passed` is not the algorithm that the run started with, or is needed and missing.
    """
    if not strategy.custom:
        if passed is not None:
            raise OperatorError(
                f"the run began with {strategy.name}, not with {type(passed).__name__}: leave the algorithm out, or "
                "start a new run"
            )
        return None

    files = installed({})  # only the algorithms that come with Murmur: their files by name
    began_with_included = strategy.name in files and digest(files[strategy.name]) == strategy.sha256
    if began_with_included:
        _, original = load_included_algorithm(strategy)
        if passed is None or (_included_name(passed) == strategy.name and vars(passed) == vars(original)):
            return original
    elif passed is None:
        other_remedy = ", or use the release that started the run" if strategy.name in files else ""
        raise OperatorError(
            f"the run has a custom algorithm, {strategy.name!r}: pass the same object as algorithm= again{other_remedy}"
        )
    elif fingerprint(passed) == strategy.sha256:
        return passed

    raise OperatorError(
        f"the run began with another {type(passed).__name__}: its code or options have changed since. Restore them, "
        "or start a new run"
    )


def resumed_flower_strategy(strategy: Strategy, passed: Strategy) -> Strategy:
    """Return the stored strategy of a resumed run, with the caller's own Flower strategy attached again.

    Such an object can't be stored, so it is taken from `passed`, the strategy of the call that resumes the run.

    Raises:
        OperatorError: If the run needs such an object, and `passed` does not have it.
    """
    if not strategy.flower:
        return strategy
    from murmur.aggregation.flower.installed import build  # imports flwr

    strategy = strategy.with_given(passed.given if passed.flower == strategy.flower else None)
    build(strategy)
    return strategy


def _included_name(algorithm: Algorithm) -> str | None:
    """Return the recipe name of an included algorithm, or None for any other, including a subclass or a copy."""
    cls = type(algorithm)
    module_globals = vars(sys.modules[cls.__module__]) if cls.__module__ in sys.modules else {}
    if module_globals.get(cls.__name__) is not cls:
        return None
    return included_name(module_globals.get("__file__") or "")
