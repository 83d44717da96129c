"""Tests whether a Flower strategy needs each update or only their weighted mean.

Masked rounds only provide the mean, so this decides whether they support the strategy. The test also shows whether the
strategy's state can be stored between rounds. It uses random weights and updates with the names, shapes and dtypes of
the run's model, because a strategy may treat layers differently or load the model.
"""

from __future__ import annotations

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
from murmur.protocol.recipe_sections import Strategy
from murmur.protocol.tensors import FLOATS, Layout, TensorSpec

from ..control_variates import without_extras
from .installed import build
from .messages import ask, begin
from .replies import Reply, wide_dtype
from .state import read_state, write_state

Array = np.ndarray[Any, Any]
SCALES = (1e-2, 1.0, 1e-1)  # of the updates of a round
CLIENTS = 7, 64  # limits for the number of clients, which the recipe sets
NEAR = 1e-3  # relative to the largest change: rounding causes differences of 1e-5, other rules about 1
DRAWN = 65_521  # length of the random sequence that fills tensors; a prime, so that no two rows are equal


@dataclass(frozen=True)
class ProbeResult:
    """linear: the strategy only needs the weighted mean. why: the reason if it does not."""

    linear: bool
    why: str = ""


def find(recipe: Recipe, layout: Layout) -> ProbeResult:
    """Test the recipe's Flower strategy with a model of this layout; cached per process.

    Raises OperatorError for a strategy that can't be created, fails, has state that can't be stored, or sends clients a
    configuration that would not reach them.
    """
    clients = min(max(recipe.cohort.min, CLIENTS[0]), CLIENTS[1])
    strategy = recipe.strategy
    return _find(strategy.model_dump_json(), _Identity(strategy.given), clients, without_extras(layout))


class _Identity:
    """An object as part of a cache's key: only itself is equal to it."""

    def __init__(self, of: object) -> None:
        self.of = of

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Identity) and other.of is self.of

    def __hash__(self) -> int:
        return id(self.of)


def check_flower(recipe: Recipe, layout: Layout, *, refresh: bool = False) -> None:
    """Raise OperatorError, saying what to change, unless the recipe's Flower strategy works with its other settings.

    layout: of the run's model. refresh: ignore the cache, because a notebook may have changed the code.
    """
    if refresh:
        _find.cache_clear()
    found = find(recipe, layout)
    strategy = recipe.strategy
    if found.linear:
        return
    said = f'strategy.flower = "{strategy.flower}" looks at single updates ({found.why})'
    if recipe.secure.on:
        raise OperatorError(
            f"{said}, which secure aggregation hides: set secure.on = false; or remove flower and set "
            'strategy.combine = "median" with secure.groups = 5 or so, which sums inside groups and combines their '
            "means"
        )
    if recipe.dp.of_clients:
        raise OperatorError(f'{said}, and dp.mode = "{recipe.dp.mode}" calibrates its noise for their sum: use "local"')
    if strategy.combine != "mean":
        raise OperatorError(f'{said}, and so does strategy.combine = "{strategy.combine}": remove one of them')
    if strategy.algorithm != "plain":
        raise OperatorError(f'{said}, and strategy.name = "{strategy.name}" needs their mean: set name = "fedavg"')


@lru_cache(maxsize=64)
def _find(settings: str, given: _Identity, clients: int, layout: Layout) -> ProbeResult:
    strategy = Strategy.model_validate_json(settings).with_given(given.of)
    trial = _Trial(strategy, clients, layout)
    _check_told(strategy, trial.weights(1))
    try:
        whole, kept = trial.play(keep=False), trial.play(keep=True)
        if not _agree(whole, kept):
            if _agree(whole, trial.play(keep=False)):
                raise OperatorError(
                    f"the Flower strategy {strategy.flower!r} keeps state outside its attributes, which a restart "
                    "of the coordinator would lose"
                )
            return ProbeResult(False, "it draws at random")
    except BadUpdate as error:
        raise OperatorError(f"{error.detail}, on {clients} random updates to a model like the run's") from None
    try:
        alone = trial.play(keep=True, mean=True)
    except BadUpdate:
        return ProbeResult(False, "it fails on their mean")
    return ProbeResult(True) if _agree(whole, alone) else ProbeResult(False, "their mean gives another model")


def _check_told(strategy: Strategy, weights: Mapping[str, Array]) -> None:
    """Raise OperatorError if the strategy's configuration for clients has more than the recipe's settings."""
    try:
        told = begin(build(strategy), 1, weights)
    except OperatorError:
        raise
    except Exception as error:
        said = f"{type(error).__name__}: {error}"
        raise OperatorError(f"the Flower strategy {strategy.flower!r} cannot begin a round: {said}") from error
    told.pop("server-round", None)
    if told.get("proximal-mu") == strategy.mu:
        told.pop("proximal-mu")
    if told:
        raise OperatorError(
            f"the Flower strategy {strategy.flower!r} tells its clients {', '.join(sorted(told))}, but in Murmur "
            'only the recipe configures clients: FedProx is strategy.name = "fedprox" with strategy.mu, clipping '
            "is dp"
        )


class _Trial:
    """Reproducible rounds of random updates to a model of the run's layout."""

    def __init__(self, strategy: Strategy, clients: int, layout: Layout) -> None:
        self._strategy = strategy
        self._clients = clients
        self._buffers = layout.buffers
        self._tensors = {t.name: t for t in layout.update().tensors}
        self._dtypes = {t.name: wide_dtype(t.dtype) for t in layout.tensors}
        trained = (t for t in self._tensors.values() if t.dtype in FLOATS and t.name not in layout.buffers and t.numel)
        self._trained = [t.name for t in trained]

    def weights(self, n: int) -> dict[str, Array]:
        """Random weights in a realistic range. Buffers are positive, because some are variances."""
        found: dict[str, Array] = {}
        for t in self._tensors.values():
            inputs = t.numel // t.shape[0] if t.numel and t.shape else 1
            values = self._drawn(t, n, 0) / np.float32(inputs**0.5)
            found[t.name] = np.asarray(np.abs(values) if t.name in self._buffers else values, self._dtypes[t.name])
        return found

    def play(self, *, keep: bool, mean: bool = False) -> list[Array]:
        """How much each round changes the trained parameters.

        keep: create the strategy again for each round, from its stored state. mean: pass only the mean.
        """
        rule = build(self._strategy)
        moves = list[Array]()
        with TemporaryDirectory(prefix="murmur-probe-") as folder:
            state = Path(folder, "state.safetensors")
            for n, scale in enumerate(SCALES, 1):
                if keep and n > 1:
                    rule = build(self._strategy)
                    if state.exists():
                        read_state(state, rule, self._strategy)
                old = self.weights(n)
                replies = self._replies(n, scale)
                if mean:
                    old = {name: old[name] for name in self._trained}
                    replies = [_mean(replies)]
                new = ask(rule, n, old, replies)
                if missing := sorted(old.keys() - new.keys()):
                    raise BadUpdate(f"the Flower strategy gave no {missing[0]!r}")
                moves.append(np.concatenate([_sample(new[name]) - _sample(old[name]) for name in self._trained]))
                if keep:
                    state.unlink(missing_ok=True)
                    write_state(state, rule, self._strategy)
        return moves

    def _replies(self, n: int, scale: float) -> list[Reply]:
        """Replies of clients with different weights; one has a much larger update."""
        rng = np.random.default_rng(n)
        replies = list[Reply]()
        for k in range(self._clients):
            weight = 1.0 if self._strategy.weighting == "uniform" else float(rng.integers(1, 100))
            loss = (float(rng.uniform(0.5, 2)) * weight, weight)
            update = partial(self._update, n=n, client=k + 1, scale=scale * (20 if k == 2 else 1))
            replies.append(Reply(client=str(k), weight=weight, metrics={TRAIN_LOSS: loss}, update=update))
        return replies

    def _update(self, name: str, *, n: int, client: int, scale: float) -> Array:
        return np.asarray(scale * self._drawn(self._tensors[name], n, client), self._dtypes[name])

    @staticmethod
    def _drawn(t: TensorSpec, n: int, client: int) -> Array:
        drawn = np.random.default_rng([n, client, *t.name.encode()]).standard_normal(min(t.numel, DRAWN), np.float32)
        return np.resize(drawn, t.shape)


def _mean(replies: Sequence[Reply]) -> Reply:
    total = sum(r.weight for r in replies)

    def update(name: str) -> Array:
        return np.asarray(sum(r.weight / total * r.update(name).astype(np.float64) for r in replies))

    loss = (sum(r.metrics[TRAIN_LOSS][0] for r in replies), total)
    return Reply(client="", weight=total, metrics={TRAIN_LOSS: loss}, update=update)


def _sample(array: Array) -> Array:
    """Evenly spaced samples of an array. Strategies that differ do so nearly everywhere."""
    return np.ravel(array)[:: max(1, array.size // DRAWN)].astype(np.float64)


def _agree(one: Sequence[Array], other: Sequence[Array]) -> bool:
    return all(bool(np.abs(a - b).max() <= NEAR * np.abs(a).max()) for a, b in zip(one, other, strict=True))
