"""A test of whether a Flower strategy needs each update or only their weighted mean.

Masked rounds only provide the mean, so this decides whether they support the strategy. The test also shows whether the
strategy's state can be stored between rounds. It uses random weights and updates with the names, shapes and dtypes of
the run's model, because a strategy may treat layers differently or load the model.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

from murmur.protocol.errors import BadUpdate, OperatorError
from murmur.protocol.messages import TRAIN_LOSS
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.rounds import Strategy
from murmur.protocol.tensors import FLOATS, Layout, TensorSpec
from murmur.protocol.wire import wide_dtype

from ..control_variates import without_extras
from .installed import build
from .messages import configure_training, run_strategy_round
from .replies import Reply
from .state import read_state, write_state

Array = np.ndarray[Any, Any]
SCALES = (1e-2, 1.0, 1e-1)  # of the updates of a round
MIN_CLIENTS = 7  # the test uses the recipe's minimum cohort, within these limits
MAX_CLIENTS = 64
TOLERANCE = 1e-3  # relative to the largest change: rounding causes differences of 1e-5, other rules about 1
# These of flwr's strategies aren't compared, because with a tiny `tau` their step amplifies the rounding of the mean.
NEED_ONLY_THE_MEAN = ("fedavgm", "fedadagrad", "fedadam", "fedyogi")
PERIOD = 65_521  # length of the random sequence that fills tensors; a prime, so that no two rows are equal


@dataclass(frozen=True)
class ProbeResult:
    """What the test found out about a strategy.

    Attributes:
        linear: Whether the strategy only needs the weighted mean.
        why: The reason if it needs more.
    """

    linear: bool
    why: str = ""


def probe_strategy(recipe: Recipe, layout: Layout) -> ProbeResult:
    """Test the recipe's Flower strategy with a model of this layout; cached per process.

    Raises OperatorError for a strategy that can't be created, fails, has state that can't be stored, or sends clients a
    configuration that would not reach them.
    """
    clients = min(max(recipe.cohort.min, MIN_CLIENTS), MAX_CLIENTS)
    strategy = recipe.strategy
    return _probe(strategy.model_dump_json(), _Identity(strategy.given), clients, without_extras(layout))


class _Identity:
    """A wrapper that puts any object into a cache's key, where it is compared by identity."""

    def __init__(self, target: object) -> None:
        self.target = target

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Identity) and other.target is self.target

    def __hash__(self) -> int:
        return id(self.target)


def check_flower(recipe: Recipe, layout: Layout, *, refresh: bool = False) -> None:
    """Raise OperatorError, saying what to change, unless the recipe's Flower strategy works with its other settings.

    A strategy that needs individual updates conflicts with secure aggregation, client-level differential privacy,
    robust rules, and algorithms that need the mean.

    Args:
        recipe: A recipe with a Flower strategy.
        layout: The layout of the run's model.
        refresh: Whether to ignore cached results, because a notebook may have changed the code.
    """
    if refresh:
        _probe.cache_clear()
    probe = probe_strategy(recipe, layout)
    strategy = recipe.strategy
    if probe.linear:
        return

    problem = f'strategy.flower = "{strategy.flower}" looks at single updates ({probe.why})'
    if recipe.secure.on:
        raise OperatorError(
            f"{problem}, which secure aggregation hides: set secure.on = false; or remove flower and set "
            'strategy.combine = "median" with secure.groups = 5 or so, which sums inside groups and combines their '
            "means"
        )
    # The modes "central" and "distributed" protect a client's whole update.
    if recipe.dp.of_clients:
        raise OperatorError(
            f'{problem}, and dp.mode = "{recipe.dp.mode}" calibrates its noise for their sum: use "local"'
        )
    if strategy.combine != "mean":
        raise OperatorError(f'{problem}, and so does strategy.combine = "{strategy.combine}": remove one of them')
    if not strategy.method.is_plain:
        raise OperatorError(f'{problem}, and strategy.name = "{strategy.name}" needs their mean: set name = "fedavg"')


@lru_cache(maxsize=64)
def _probe(strategy_json: str, given: _Identity, clients: int, layout: Layout) -> ProbeResult:
    """Run a strategy on random updates, and compare: uninterrupted, restarted before each round, and given the mean.

    If restarts change the result, the strategy is either random, which counts as not linear, or has state that is not
    stored, which is an error. The recipe's strategy is passed as JSON, so that it can be part of the cache's key,
    and `given` wraps the class, function or object that was passed in Python, if any.
    """
    strategy = Strategy.model_validate_json(strategy_json).with_given(given.target)
    trial = _Trial(strategy, clients, layout)
    _check_client_config(strategy, trial.weights(1))

    try:
        uninterrupted = trial.play(restart=False)
        restarted = trial.play(restart=True)
        if not _agree(uninterrupted, restarted):
            is_repeatable = _agree(uninterrupted, trial.play(restart=False))
            if is_repeatable:
                raise OperatorError(
                    f"the Flower strategy {strategy.flower!r} keeps state outside its attributes, which a restart "
                    "of the coordinator would lose"
                )
            return ProbeResult(False, "it draws at random")
    except BadUpdate as error:
        raise OperatorError(f"{error.detail}, on {clients} random updates to a model like the run's") from None

    if strategy.given is None and strategy.flower in NEED_ONLY_THE_MEAN:
        return ProbeResult(True)
    try:
        from_mean = trial.play(restart=True, mean_only=True)
    except BadUpdate:
        return ProbeResult(False, "it fails on their mean")
    if not _agree(uninterrupted, from_mean):
        return ProbeResult(False, "their mean gives another model")
    return ProbeResult(True)


def _check_client_config(strategy: Strategy, weights: Mapping[str, Array]) -> None:
    """Raise OperatorError if the strategy would send its clients settings, because only the recipe reaches them.

    The round's number is harmless, and so is a FedProx mu that equals the recipe's.
    """
    try:
        config = configure_training(build(strategy), round=1, old=weights)
    except OperatorError:
        raise
    except Exception as error:
        description = f"{type(error).__name__}: {error}"
        raise OperatorError(f"the Flower strategy {strategy.flower!r} cannot begin a round: {description}") from error

    config.pop("server-round", None)
    if config.get("proximal-mu") == strategy.mu:
        config.pop("proximal-mu")
    if config:
        raise OperatorError(
            f"the Flower strategy {strategy.flower!r} tells its clients {', '.join(sorted(config))}, but in Murmur "
            'only the recipe configures clients: FedProx is strategy.name = "fedprox" with strategy.mu, clipping '
            "is dp"
        )


class _Trial:
    """Reproducible rounds of random updates to a model of the run's layout."""

    def __init__(self, strategy: Strategy, clients: int, layout: Layout) -> None:
        self._strategy = strategy
        self._clients = clients
        self._buffers = layout.buffers
        self._tensors = {spec.name: spec for spec in layout.update().tensors}
        self._dtypes = {spec.name: wide_dtype(spec.dtype) for spec in layout.tensors}
        trained = (
            spec
            for spec in self._tensors.values()
            if spec.dtype in FLOATS and spec.name not in layout.buffers and spec.numel
        )
        self._trained = [spec.name for spec in trained]

    def weights(self, round: int) -> dict[str, Array]:
        """Return a round's random weights, in a realistic range. Buffers are positive, because some are variances."""
        weights: dict[str, Array] = {}
        for spec in self._tensors.values():
            fan_in = spec.numel // spec.shape[0] if spec.numel and spec.shape else 1
            values = self._random_normals(spec, round, client=0) / np.float32(fan_in**0.5)
            if spec.name in self._buffers:
                values = np.abs(values)
            weights[spec.name] = np.asarray(values, self._dtypes[spec.name])
        return weights

    def play(self, *, restart: bool, mean_only: bool = False) -> list[Array]:
        """Run the strategy for a few rounds, and return a sample of each round's change to the trained parameters.

        Args:
            restart: Create the strategy again for each round from its stored state, as a coordinator does.
            mean_only: Give it only the trained parameters and one reply with the mean update, as a masked round does.

        Raises:
            BadUpdate: The strategy fails or leaves out a tensor.
        """
        instance = build(self._strategy)
        changes = list[Array]()
        with TemporaryDirectory(prefix="murmur-probe-") as folder:
            state = Path(folder, "state.safetensors")
            for round, scale in enumerate(SCALES, 1):
                if restart and round > 1:
                    instance = build(self._strategy)
                    if state.exists():
                        read_state(state, instance, self._strategy)

                old = self.weights(round)
                replies = self._replies(round, scale)
                if mean_only:
                    old = {name: old[name] for name in self._trained}
                    replies = [_mean_reply(replies)]
                # Run one round of the strategy, which returns the new weights.
                new = run_strategy_round(instance, round, old, replies)
                if missing := sorted(old.keys() - new.keys()):
                    raise BadUpdate(f"the Flower strategy gave no {missing[0]!r}")
                changes.append(np.concatenate([_sample(new[name]) - _sample(old[name]) for name in self._trained]))

                if restart:
                    state.unlink(missing_ok=True)
                    write_state(state, instance, self._strategy)
        return changes

    def _replies(self, round: int, scale: float) -> list[Reply]:
        """Return random replies with different weights. One update is an outlier, so that robust rules show."""
        rng = np.random.default_rng(round)
        replies = list[Reply]()
        for k in range(self._clients):
            weight = 1.0 if self._strategy.weighting == "uniform" else float(rng.integers(1, 100))
            loss = (float(rng.uniform(0.5, 2)) * weight, weight)
            client_scale = scale * 20 if k == 2 else scale
            update = partial(self._update, round=round, client=k + 1, scale=client_scale)
            replies.append(Reply(client=str(k), weight=weight, metrics={TRAIN_LOSS: loss}, update=update))
        return replies

    def _update(self, name: str, *, round: int, client: int, scale: float) -> Array:
        return np.asarray(scale * self._random_normals(self._tensors[name], round, client), self._dtypes[name])

    @staticmethod
    def _random_normals(spec: TensorSpec, round: int, client: int) -> Array:
        """Fill a tensor with normals that depend on its name, the round and the client (0 for the model itself)."""
        rng = np.random.default_rng([round, client, *spec.name.encode()])
        return np.resize(rng.standard_normal(min(spec.numel, PERIOD), np.float32), spec.shape)


def _mean_reply(replies: Sequence[Reply]) -> Reply:
    """Combine replies into one with their weighted mean update and their total weight and loss."""
    total_weight = sum(reply.weight for reply in replies)

    def update(name: str) -> Array:
        return np.asarray(sum(reply.weight / total_weight * reply.update(name).astype(np.float64) for reply in replies))

    loss = (sum(reply.metrics[TRAIN_LOSS][0] for reply in replies), total_weight)
    return Reply(client="", weight=total_weight, metrics={TRAIN_LOSS: loss}, update=update)


def _sample(array: Array) -> Array:
    """Return evenly spaced elements of an array. Strategies that differ do so nearly everywhere."""
    stride = max(1, array.size // PERIOD)
    return np.ravel(array)[::stride].astype(np.float64)


def _agree(expected: Sequence[Array], actual: Sequence[Array]) -> bool:
    """Return whether two trials changed the model alike in every round, apart from rounding."""
    return all(bool(np.abs(a - b).max() <= TOLERANCE * np.abs(a).max()) for a, b in zip(expected, actual, strict=True))
