"""A Flower `Strategy` at the server: it combines updates, changes the model, and keeps its state between rounds.

version, updates ── lazy arrays ── aggregate_train ── new arrays minus the version's ── server_step
"""

from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from murmur.protocol.errors import BadUpdate
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.rounds import Strategy
from murmur.protocol.tensors import FLOATS, Layout, TensorSpec, check_file, is_variance, map_file
from murmur.protocol.wire import widened

from .installed import build
from .replies import Array, Reply
from .state import read_state, write_state

_BF16_STEP = 2**-7  # relative; rounding an update can take a variance no further below 0, and `server_step` undoes it


def needs_individual_updates(recipe: Recipe, layout: Layout) -> bool:
    """Return whether the recipe has a Flower strategy that needs each update to this model, not only their mean."""
    if not recipe.strategy.flower:
        return False
    from .probe import probe_strategy

    return not probe_strategy(recipe, layout).linear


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
    """Write the version that a Flower strategy creates from a round.

    The strategy's arrays are float32, float64 for F64 tensors, and int64.

    Args:
        version: The file of the current version.
        layout: Its layout.
        mean: The cohort's mean update, for a strategy that needs only that. The strategy then receives just the
            parameters, while the mean is added to buffers and integers. Empty for a strategy that needs individual
            updates, which receives every tensor.
        replies: The individual updates, or `reply_from_mean(mean, ...)` as the only reply.
        strategy: The recipe's strategy, which names the Flower strategy.
        state: The Flower strategy's state from the last round, if it had any.
        out_version: Where to write the next version.
        out_state: Where to write the new state, if there is any.
        round: The number of the round.

    Returns:
        Whether `out_state` was written.

    Raises:
        BadUpdate: The strategy fails or returns no model.
    """
    from ..server import server_step  # imports torch
    from .messages import run_strategy_round  # imports flwr

    instance = build(strategy)
    if state is not None:
        read_state(state, instance, strategy)

    check_file(version, layout)
    mapped = map_file(version, layout)
    dtypes = {spec.name: spec.dtype for spec in layout.tensors}
    specs = list(layout.update().tensors)
    if mean:
        specs = [spec for spec in specs if spec.dtype in FLOATS and spec.name not in layout.buffers]
    old = {spec.name: widened(mapped[spec.name], dtypes[spec.name]) for spec in specs}
    new = run_strategy_round(instance, round, old, replies)

    # The default strategy just adds an update to the version, and rounds the result to the version's dtypes.
    deltas = {spec.name: _tensor_delta(new, old[spec.name], spec, strategy.flower) for spec in specs}
    server_step(version, layout, {**mean, **deltas}, Strategy(), state=None, out_version=out_version, out_state=None)
    return write_state(out_state, instance, strategy)


def _tensor_delta(new: Mapping[str, Array], old: Array, spec: TensorSpec, strategy_name: str) -> Array:
    """Return a tensor's new values minus its old ones; raise BadUpdate if the strategy's result is unusable."""
    if spec.name not in new or new[spec.name].shape != spec.shape:
        raise BadUpdate(f"the Flower strategy {strategy_name!r} gave no {spec.name!r} of shape {[*spec.shape]}")
    new_values = np.asarray(new[spec.name], np.float64)
    if is_variance(spec.name) and (new_values < -_BF16_STEP * np.abs(old)).any():
        raise BadUpdate(
            f"the Flower strategy {strategy_name!r} makes the variance {spec.name!r} negative: its step treats "
            "buffers like parameters. Use GroupNorm, which has no running statistics"
        )
    if spec.dtype in FLOATS:
        return (new_values - old).astype(old.dtype)
    if not np.isfinite(new_values).all():
        raise BadUpdate(f"the Flower strategy {strategy_name!r} makes {spec.name!r} infinite or NaN")
    return np.rint(new_values).astype(np.int64) - old
