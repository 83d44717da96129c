"""The memory that a recipe needs in the coordinator's aggregation worker."""

from __future__ import annotations

from typing import NamedTuple

from .optimizers import ELEMENTWISE
from .recipes.recipe import Recipe
from .tensors import Layout

WORKER_BYTES = 430_000_000  # torch and a few pieces of the model
PER_MASKED_INTEGER = 44  # bytes: masked rounds sum integer tensors exactly, and not in pieces


class Need(NamedTuple):
    """The recipe's setting that needs the whole model in memory, and its usual bytes per parameter."""

    setting: str
    per_parameter: int


def worker_bytes(recipe: Recipe, model: Layout) -> int:
    """Return the most memory that the worker usually needs for a round of this model."""
    total_bytes = WORKER_BYTES
    if need := whole_model_need(recipe):
        total_bytes += need.per_parameter * model.float_numel
    if recipe.secure.on:
        total_bytes += PER_MASKED_INTEGER * model.integer_numel
    return total_bytes


def whole_model_need(recipe: Recipe) -> Need | None:
    """Return why the worker holds a whole model, and at what cost; None if it sums and steps piece by piece."""
    strategy = recipe.strategy
    if strategy.custom:
        return Need(f'strategy.name = "{strategy.name}"', 48)  # measured with FedAdam as a file
    if strategy.flower:
        return Need(f'strategy.flower = "{strategy.flower}"', 48)
    if strategy.server not in ELEMENTWISE:
        return Need(f'strategy.server = "{strategy.server}"', 28)
    if recipe.secure.groups:
        return Need(f"secure.groups = {recipe.secure.groups}", 16)
    if strategy.combine != "mean":
        return Need(f'strategy.combine = "{strategy.combine}"', 9)
    return None
