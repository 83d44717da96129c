"""The algorithms of a comparison, from names, files and objects."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from murmur.aggregation.algorithm.base import Algorithm
from murmur.aggregation.algorithm.declared import options_of
from murmur.aggregation.algorithm.installed import installed, make
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipes.rounds import AUTO, Strategy
from murmur.protocol.system import toml

from ..algorithms import ALGORITHM_KEYS, resolve

# An algorithm, perhaps with its own training settings, as in (FedDyn(), {"train.lr": 0.05}).
Choice = str | Algorithm | Strategy | tuple[str | Algorithm | Strategy, Mapping[str, Any]]
Choices = Sequence[Choice] | Mapping[str, Choice]

TRAIN = "train."  # before an option that is a setting of [train]
MAX_NAME_LENGTH = 200


@dataclass(frozen=True, kw_only=True, slots=True)
class Candidate:
    """An algorithm in a comparison.

    Attributes:
        name: Its name in tables.
        strategy: The [strategy] that its runs start from.
        algorithm: The object, or None if the strategy alone describes it.
        train: Its own settings of [train].
    """

    name: str
    strategy: Strategy
    algorithm: Algorithm | None = None
    train: Mapping[str, Any] = field(default_factory=dict[str, Any])

    @property
    def resolved_strategy(self) -> Strategy:
        """The [strategy] of its runs. For an algorithm that is not built in, this has a hash of its code."""
        if self.algorithm is None:
            return self.strategy
        return resolve(self.algorithm, self.strategy)[0]

    @property
    def settings(self) -> dict[str, Any]:
        """Its options, including the defaults, and its own training settings."""
        options = options_of(self.algorithm) if self.algorithm else self.strategy.model_dump(exclude_defaults=True)
        return {**options, **{f"{TRAIN}{name}": value for name, value in self.train.items()}}


def make_candidates(choices: Choices, recipe_strategy: Strategy) -> list[Candidate]:
    """Return the candidates for the argument `algorithms` of `compare`.

    They replace the algorithm of `recipe_strategy`, and keep the rest of it, such as the server's optimizer.

    Raises:
        OperatorError: If there are none, one can't be loaded, or two have the same name.
    """
    if isinstance(choices, str | Algorithm | Strategy) or not choices:
        raise OperatorError('name the algorithms in a list, as in ["fedavg", "fedprox:mu=0.01"]')
    if recipe_strategy.given is not None:
        raise OperatorError("a comparison can't recognize a Flower strategy's object: name an installed strategy")

    if isinstance(choices, Mapping):
        candidates = [replace(_make(choice, recipe_strategy), name=str(name)) for name, choice in choices.items()]
    else:
        candidates = [_make(choice, recipe_strategy) for choice in choices]

    names = [candidate.name for candidate in candidates]
    for name in names:
        if not (name.strip() and name.isprintable() and len(name) <= MAX_NAME_LENGTH):
            raise OperatorError(f"{name!r} can't name an algorithm: use one line of 1 to {MAX_NAME_LENGTH} characters")
        if names.count(name) > 1:
            raise OperatorError(f"two algorithms are called {name}: leave one out, or name them in a dict")
    return candidates


def without_algorithm(strategy: Strategy) -> Strategy:
    """Return a strategy's server optimizer, weighting and combination, with FedAvg as its algorithm."""
    return Strategy.model_validate(strategy.model_dump(exclude=ALGORITHM_KEYS, exclude_unset=True))


def _make(choice: object, recipe_strategy: Strategy) -> Candidate:
    match choice:
        case str():
            return _from_text(choice, recipe_strategy)
        case Algorithm():
            return Candidate(name=type(choice).__name__, strategy=without_algorithm(recipe_strategy), algorithm=choice)
        case Strategy(given=None):
            return Candidate(name=_name_of(choice), strategy=choice)
        case Strategy():
            raise OperatorError("a comparison can't recognize a Flower strategy's object: name an installed strategy")
        case (inner_choice, {**settings}):
            candidate = _make(inner_choice, recipe_strategy)
            options, train = _split_settings(settings)
            if options:
                raise OperatorError(f"{min(options)} can't differ between algorithms: only settings like train.lr can")
            return replace(candidate, train={**candidate.train, **train})
        case _:
            raise OperatorError(f"{choice!r} is not an algorithm: give a name, or an object as in FedDyn(alpha=0.1)")


def _name_of(strategy: Strategy) -> str:
    """Return a strategy's name, with its server's optimizer if that is not the default, as in "fedavg:server=Adam"."""
    has_default_server = strategy.server == Strategy().server
    return strategy.name if has_default_server else f"{strategy.name}:server={strategy.server}"


def _from_text(text: str, recipe_strategy: Strategy) -> Candidate:
    """Load "name", "file.py" or "file.py:Class", each perhaps followed by ":option=value,option=value"."""
    reference = text
    settings: dict[str, Any] = {}
    before, colon, after = text.rpartition(":")
    if colon and "=" in after:
        reference = before
        settings = dict(_parse_option(pair, text) for pair in after.split(","))
    options, train = _split_settings(settings)

    if reference == AUTO and not options:  # it has no file
        strategy = without_algorithm(recipe_strategy).model_copy(update={"name": AUTO})
        return Candidate(name=text, strategy=strategy, algorithm=None, train=train)

    included = {name: file for name, file in installed({}).items() if "." not in name}  # without the studies' analyses
    if reference not in included and not reference.endswith(".py") and ".py:" not in reference:
        raise OperatorError(
            f"there is no algorithm {reference!r}: name a file.py, auto, or one of {', '.join(included)}"
        )
    if reference == recipe_strategy.name:
        options = _options_in(recipe_strategy) | options

    algorithm = make(included.get(reference, reference), options)
    return Candidate(name=text, strategy=without_algorithm(recipe_strategy), algorithm=algorithm, train=train)


def _parse_option(pair: str, text: str) -> tuple[str, Any]:
    name, equals, value = pair.partition("=")
    if not equals:
        raise OperatorError(f"{text}: {pair!r} is not option=value")
    try:
        return name.strip(), toml.parse(f"v = {value}")["v"]
    except ValueError:
        return name.strip(), value.strip()


def _split_settings(settings: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the algorithm's own options, and the settings of [train] without their prefix."""
    options = {name: value for name, value in settings.items() if not name.startswith(TRAIN)}
    train = {name.removeprefix(TRAIN): value for name, value in settings.items() if name.startswith(TRAIN)}
    return options, train


def _options_in(strategy: Strategy) -> dict[str, Any]:
    """Return the options that a recipe gives its algorithm."""
    return {"mu": strategy.mu} if strategy.mu else dict(strategy.options)
