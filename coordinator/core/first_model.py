"""How a run gets its version 0: from an uploaded model, or from one that a client creates in round 0.

Round 0 has the states, deadlines and uploads of a plain round with one client. The other clients compare names, shapes
and frozen weights with their own task when they load the model, as in every round.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from murmur.aggregation.algorithm.installed import installed
from murmur.aggregation.control_variates import first_version, without_extras
from murmur.privacy.dp.plan import check_run
from murmur.privacy.terms import terms_of
from murmur.protocol.algorithms import RoundPlan
from murmur.protocol.errors import OperatorError
from murmur.protocol.messages import Assignment
from murmur.protocol.recipe import Recipe
from murmur.protocol.tensors import FLOATS, Layout, read_layout

from ..blobs import Blobs
from ..store.attempts import Attempt
from . import masked_round

MAX_MODEL_BYTES = 64 << 30


@dataclass(frozen=True, kw_only=True, slots=True)
class Start:
    """What a run starts with: its version 0, and of an installed algorithm the server's state and round 1."""

    recipe: Recipe
    sha256: str
    bytes: int
    state: str | None = None
    plan: RoundPlan | None = None


def prepare(
    recipe: Recipe,
    sha256: str,
    blobs: Blobs,
    *,
    check_flower: Callable[[Recipe, Layout], None],
    begin: Callable[[Recipe, str], Start],
) -> Start:
    """Make version 0 from a model's blob; raises OperatorError if the recipe can't train this model.

    check_flower, begin: run the code of a Flower strategy and of an installed algorithm, outside the API's process.
    """
    path = blobs.keep(sha256)
    layout = read_layout(path)
    if recipe.rounds and not recipe.strategy.custom and not any(t.dtype in FLOATS for t in layout.tensors):
        raise OperatorError("the model has no floating-point tensors to train")
    if recipe.rounds and recipe.strategy.server == "Muon":
        for t in layout.tensors:
            if t.dtype in FLOATS and t.name not in layout.buffers and t.numel and len(t.shape) != 2:
                raise OperatorError(f"Muon needs matrices, and {t.name!r} is not one: choose another strategy.server")
    check_run(recipe, without_extras(layout))
    if recipe.strategy.flower:
        check_flower(recipe, without_extras(layout))
    with blobs.new() as first:
        if first_version(path, layout, recipe.strategy, first):
            sha256 = blobs.adopt(first)
    if recipe.strategy.custom:
        return begin(recipe, sha256)
    return Start(recipe=recipe, sha256=sha256, bytes=blobs.path(sha256).stat().st_size)


def algorithm_file(recipe: Recipe, named: Mapping[str, str]) -> str:
    """The file of the recipe's own algorithm; raises OperatorError if there is none. named: in murmur.toml."""
    files = installed(named)
    if recipe.strategy.name not in files:
        raise OperatorError(
            f"this coordinator has no algorithm {recipe.strategy.name!r}, only {', '.join(sorted(files))}: name its "
            "file in murmur.toml, in the table [coordinator.algorithms]"
        )
    return files[recipe.strategy.name]


def assignment(attempt: Attempt, client: str, fence: int, online: Sequence[str]) -> Assignment:
    """A request for a first model or for an approval, with the terms that a round would have among these clients."""
    recipe = attempt.recipe
    empty = Layout(()).header()
    if not attempt.base:
        attempt = replace(attempt, base=hashlib.sha256(empty).hexdigest(), base_bytes=len(empty))
    asked = masked_round.assignment(replace(attempt, threshold=0), client, fence)
    if not recipe.secure.on:
        return asked
    names = [client, *(name for name in recipe.cohort.among([*online]) if name != client)][: recipe.asked]
    size = max(len(names) // (recipe.secure.groups or 1), recipe.fewest)
    terms = terms_of(recipe, tuple(sorted(names[:size])), recipe.mask_graph(size))
    return asked.model_copy(update={"secure": terms})
