"""Completes a recipe with the training settings of the Flower app that sites have installed as its task."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from murmur.protocol.errors import OperatorError
from murmur.protocol.messages import TrainDefaults
from murmur.protocol.recipe import Recipe
from murmur.protocol.views import ClientView


def with_task_defaults(recipe: Recipe, clients: Sequence[ClientView]) -> Recipe:
    """The recipe with the app's values for settings that it leaves out. Raises OperatorError if sites differ in one."""
    reported = {c.id: c.info.get("defaults", {}).get(recipe.task, {}) for c in clients if c.state == "active"}
    sites = recipe.cohort.among([*reported])
    found = dict[str, Any]()
    for name in TrainDefaults.model_fields:
        if name in recipe.train.model_fields_set or (name == "epochs" and recipe.train.steps):
            continue
        values = {value: site for site in sites if (value := reported[site].get(name)) is not None}
        if len(values) > 1:
            which = ", ".join(f"{value} at {site}" for value, site in [*values.items()][:3])
            key = f"train.{name}"
            raise OperatorError(f"the sites' Flower apps differ in {key} ({which}): set it in the recipe", key=key)
        if values:
            (found[name],) = values
    return recipe.model_copy(update={"train": recipe.train.model_copy(update=found)}) if found else recipe
