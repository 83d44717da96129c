"""Completes a recipe with the training settings of the Flower app that sites have installed as its task."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from murmur.protocol.errors import OperatorError
from murmur.protocol.messages import TrainDefaults
from murmur.protocol.recipe import Recipe
from murmur.protocol.views import ClientView


def with_task_defaults(recipe: Recipe, clients: Sequence[ClientView]) -> Recipe:
    """Return the recipe with the training settings that it leaves out taken from the sites' Flower apps.

    Raises:
        OperatorError: The sites that may take part report different values for such a setting.
    """
    defaults_by_site = {
        client.id: client.info.get("defaults", {}).get(recipe.task, {})
        for client in clients
        if client.state == "active"
    }
    sites = recipe.cohort.among([*defaults_by_site])  # those that the recipe allows

    defaults = dict[str, Any]()
    for name in TrainDefaults.model_fields:
        is_replaced_by_steps = name == "epochs" and recipe.train.steps
        if name in recipe.train.model_fields_set or is_replaced_by_steps:
            continue

        site_by_value = dict[Any, str]()
        for site in sites:
            value = defaults_by_site[site].get(name)
            if value is not None:
                site_by_value[value] = site

        if len(site_by_value) > 1:
            examples = ", ".join(f"{value} at {site}" for value, site in [*site_by_value.items()][:3])
            key = f"train.{name}"
            raise OperatorError(f"the sites' Flower apps differ in {key} ({examples}): set it in the recipe", key=key)
        if site_by_value:
            defaults[name] = next(iter(site_by_value))

    if not defaults:
        return recipe
    return recipe.model_copy(update={"train": recipe.train.model_copy(update=defaults)})
