"""Runs a Flower `Strategy` at the server: it combines updates, changes the model, and keeps its state between rounds.

    version, updates ── Lazy arrays ── aggregate_train ── new arrays minus the version's ── server_step

Only strategies installed on the coordinator's machine can be named: flwr's own by their class in lower case
("fedyogi"), and entry points of packages in the group "murmur.strategies". flwr is imported when one is first created,
with telemetry turned off.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from importlib.metadata import entry_points
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from murmur.protocol.errors import BadUpdate, MurmurError, OperatorError
from murmur.protocol.flower import be_somebody, quiet, telemetry_off
from murmur.protocol.messages import TRAIN_LOSS
from murmur.protocol.recipe import Recipe
from murmur.protocol.sections import Strategy
from murmur.protocol.tensors import FLOATS, Layout, TensorSpec, check_file, map_file
from murmur.protocol.wire import from_bf16

from ..metrics import Sums

if TYPE_CHECKING:
    from flwr.serverapp.strategy import Strategy as FlowerStrategy

Array = np.ndarray[Any, Any]
GROUP = "murmur.strategies"
# these wrap a strategy, which no option can express, or have no tensors
_NOT_BY_NAME = ("DifferentialPrivacy", "FedXgb")


@dataclass(frozen=True, kw_only=True)
class Reply:
    """The result of one client, or of all together, for a strategy.

    update: returns trained minus version for a tensor's name. weight: Flower's num-examples.
    """

    client: str
    weight: float
    metrics: Sums
    update: Callable[[str], Array]


def of_file(client: str, path: Path, wire: Layout, weight: float, metrics: Sums) -> Reply:
    """A plain update from a file with layout `wire`; raises BadUpdate for another layout."""
    check_file(path, wire)
    mapped, narrow = map_file(path, wire), {t.name for t in wire.tensors if t.dtype == "BF16"}

    def update(name: str) -> Array:
        return from_bf16(mapped[name]) if name in narrow else mapped[name]

    return Reply(client=client, weight=weight, metrics=metrics, update=update)


def of_all(mean: Mapping[str, Array], metrics: Sums) -> Reply:
    """A cohort's mean as one update. Its weight is the number of training examples, if known."""
    weight = metrics.get(TRAIN_LOSS, (0.0, 0.0))[1] or 1.0
    return Reply(client="", weight=weight, metrics=metrics, update=lambda name: mean[name])


def looks_at_single(recipe: Recipe, layout: Layout) -> bool:
    """Whether the recipe has a Flower strategy that needs each update, not only their mean.

    layout: of the run's model.
    """
    if not recipe.strategy.flower:
        return False
    from .probe import find

    return not find(recipe, layout).linear


def name_for(given: Any) -> tuple[str, bool]:
    """A name for a strategy that was passed in Python, and whether an installed one with this name is the same.

    given: a class, a function, or a strategy.
    """
    known, name = _installed(), _name_of(given)
    if name not in known:
        return name, False
    return (name, True) if known[name]() is given else (f"{name}-2", False)


def _name_of(given: Any) -> str:
    """A name for a recipe, derived from the class or function."""
    while isinstance(given, partial):
        given = given.func
    name = getattr(given, "__name__", type(given).__name__).lower()
    return re.sub(r"[^a-z0-9_.-]+", "-", name).strip("-_.")[:50].replace("lambda", "strategy") or "strategy"


def names() -> tuple[str, ...]:
    """All strategies that a recipe can name on this machine."""
    return tuple(sorted(_installed()))


def build(strategy: Strategy) -> FlowerStrategy:
    """Create the strategy that a recipe names, or that was passed with it, with its options.

    Raises OperatorError for a name that is not installed, invalid options, and objects that are not a Strategy of
    `flwr.serverapp.strategy`.
    """
    known, name, given = _built_in(), strategy.flower, strategy.given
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
        raise OperatorError(f"the Flower strategy {name!r} cannot be made with these options: {said}") from error
    if not isinstance(made, FlowerStrategy):
        raise OperatorError(
            f"{name!r} gives a {type(made).__module__}.{type(made).__name__}, and not a flwr.serverapp.strategy."
            "Strategy, which has aggregate_train; Flower's old kind (aggregate_fit) cannot be taken"
        )
    return made


def flower_step(
    version: Path,
    layout: Layout,
    mean: Mapping[str, Array],
    replies: Sequence[Reply],
    strategy: Strategy,
    state: Path | None,
    out_version: Path,
    out_state: Path,
    *,
    round: int,
) -> bool:
    """Write the version that a Flower strategy creates from a round; true if a state was written, too.

    mean: the cohort's mean update, for a strategy that needs only that (with `of_all(mean, …)` as the only reply). It
    receives the parameters, while the mean is added to buffers and integers. Empty for a strategy that needs individual
    updates: it receives every tensor of the replies. Arrays are float32, float64 if the model has F64, and int64.
    The result is rounded to the version's dtypes. Raises BadUpdate if the strategy fails or returns no model.
    """
    from ..server import server_step  # imports torch
    from .state import read_state, write_state

    rule = build(strategy)
    if state is not None:
        read_state(state, rule, strategy)
    check_file(version, layout)
    mapped, travels = map_file(version, layout), layout.update().tensors
    dtypes = {t.name: t.dtype for t in layout.tensors}
    trained = (t for t in travels if t.dtype in FLOATS and t.name not in layout.buffers)
    given = list(trained) if mean else travels
    old = {t.name: widened(mapped[t.name], dtypes[t.name]) for t in given}
    new = ask(rule, round, old, replies)
    moved = {t.name: _moved(new, old[t.name], t, strategy.flower) for t in given}
    server_step(version, layout, {**mean, **moved}, Strategy(), None, out_version, None)
    return write_state(out_state, rule, strategy)


def ask(rule: FlowerStrategy, round: int, old: Mapping[str, Array], replies: Sequence[Reply]) -> dict[str, Array]:
    """The arrays that a strategy returns for a model and its clients' replies; raises BadUpdate if it fails."""
    from .messages import begin, combine

    try:
        begin(rule, round, old)
        return combine(rule, round, old, replies)
    except MurmurError:
        raise
    except Exception as error:
        raise BadUpdate(f"the Flower strategy failed in round {round}: {type(error).__name__}: {error}") from error


def widened(array: Array, dtype: str) -> Array:
    """A copy of a tensor in the dtype that strategies use."""
    return np.asarray(from_bf16(array)) if dtype == "BF16" else array.astype(wide_dtype(dtype))


def wide_dtype(dtype: str) -> np.dtype[Any]:
    """The dtype for strategies: float32, float64 for F64, or int64."""
    return np.dtype(np.float64 if dtype == "F64" else np.float32 if dtype in FLOATS else np.int64)


def _moved(new: Mapping[str, Array], old: Array, t: TensorSpec, name: str) -> Array:
    """How much the strategy has changed a tensor."""
    if t.name not in new or new[t.name].shape != t.shape:
        raise BadUpdate(f"the Flower strategy {name!r} gave no {t.name!r} of shape {[*t.shape]}")
    made = np.asarray(new[t.name], np.float64)
    if t.dtype in FLOATS:
        return (made - old).astype(old.dtype)
    if not np.isfinite(made).all():
        raise BadUpdate(f"the Flower strategy {name!r} makes {t.name!r} infinite or NaN")
    return np.rint(made).astype(np.int64) - old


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
    be_somebody()
    import flwr.serverapp.strategy as own

    kinds = ((name, getattr(own, name)) for name in own.__all__ if not name.startswith(_NOT_BY_NAME))
    found: dict[str, Callable[[], Any]] = {}
    for name, kind in kinds:
        if isinstance(kind, type) and issubclass(kind, own.Strategy) and not kind.__abstractmethods__:
            found[name.lower()] = lambda kind=kind: kind
    return found
