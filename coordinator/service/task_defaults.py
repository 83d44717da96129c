"""Completes a recipe from the Flower app that sites have installed as its task."""

from __future__ import annotations

from collections.abc import Sequence

from murmur.protocol.errors import OperatorError
from murmur.protocol.flower_messages import FlowerMessages
from murmur.protocol.messages import FLOWER_MESSAGES
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.built_in import with_defaults_for_sites
from murmur.protocol.recipes.flower import adopt_from_sites, reported_app, sites_with_task, sites_without
from murmur.protocol.recipes.flower_noise import drops_noise, with_recorded_choice
from murmur.protocol.views import ClientView


def with_task_defaults(recipe: Recipe, clients: Sequence[ClientView]) -> tuple[Recipe, list[str]]:
    """Return the recipe with the settings that it leaves out taken from its task, and lines about them.

    Built-in tasks and the sites' Flower apps have such settings.

    Raises:
        OperatorError: The run can't follow these apps, or their sites' agents are too old for it.
    """
    recipe, note = with_defaults_for_sites(recipe, clients)
    adoption = adopt_from_sites(recipe, clients)
    recipe = adoption.complete(recipe)
    recipe = _with_checked_noise(recipe, sites_with_task(recipe, clients))
    if recipe.train.flower:
        recipe = _for_older_agents(recipe, sites_without(FLOWER_MESSAGES, recipe, clients))
    return recipe, [*filter(None, [note]), *adoption.lines, *adoption.differences]


def _with_checked_noise(recipe: Recipe, sites: Sequence[ClientView]) -> Recipe:
    """Record the user's choice about a Flower app's noise. Raise OperatorError if no site could train without one."""
    apps = [reported_app(site, recipe.task) for site in sites if site.info.get("knows")]
    if apps and not any(apps):  # the task is no Flower app
        return recipe

    recipe = with_recorded_choice(recipe)
    if apps and all(app and drops_noise(recipe, app) for app in apps):
        raise OperatorError(
            "the sites' Flower app asks for differential privacy that this recipe lacks: start from a recipe without "
            "[dp], with --task flower:APP, or set dp.replaces_app = true to do without",
            key="dp.mode",
        )
    return recipe


def _for_older_agents(recipe: Recipe, older: Sequence[str]) -> Recipe:
    """Leave out `train.flower` if an agent would reject it. Such an agent reads its own ServerApp's first message."""
    if not older:
        return recipe
    if changing_keys := FlowerMessages.model_validate(recipe.train.flower).changing_keys:
        raise OperatorError(
            f"the Flower app changes {min(changing_keys)} between rounds, which the agent of {older[0]} can't follow: "
            "upgrade it"
        )
    return recipe.model_copy(update={"train": recipe.train.model_copy(update={"flower": {}})})
