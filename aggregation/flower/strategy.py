"""Runs a Flower `Strategy` at the server: it combines updates, changes the model, and keeps its state between rounds.

version, updates ── Lazy arrays ── aggregate_train ── new arrays minus the version's ── server_step
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from murmur.protocol.errors import BadUpdate
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipe_sections import Strategy
from murmur.protocol.tensors import FLOATS, Layout, TensorSpec, check_file, map_file

from .installed import build
from .replies import Array, Reply, widened
from .state import read_state, write_state

if TYPE_CHECKING:
    pass


def looks_at_single(recipe: Recipe, layout: Layout) -> bool:
    """Whether the recipe has a Flower strategy that needs each update, not only their mean.

    layout: of the run's model.
    """
    if not recipe.strategy.flower:
        return False
    from .probe import find

    return not find(recipe, layout).linear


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
    from .messages import ask  # imports flwr

    rule = build(strategy)
    if state is not None:
        read_state(state, rule, strategy)
    check_file(version, layout)
    mapped = map_file(version, layout)
    travels = layout.update().tensors
    dtypes = {t.name: t.dtype for t in layout.tensors}
    trained = (t for t in travels if t.dtype in FLOATS and t.name not in layout.buffers)
    given = list(trained) if mean else travels
    old = {t.name: widened(mapped[t.name], dtypes[t.name]) for t in given}
    new = ask(rule, round, old, replies)
    moved = {t.name: _moved(new, old[t.name], t, strategy.flower) for t in given}
    server_step(version, layout, {**mean, **moved}, Strategy(), None, out_version, None)
    return write_state(out_state, rule, strategy)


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
