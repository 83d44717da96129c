"""Keeps a run from training a Flower app with less differential privacy than the app asks for, unless by choice.

A run takes the app's noise at its start. But a site may connect later, or have another copy of the app. So each round
compares the recipe with each site's app. A stored recipe has all defaults, so `dp.replaces_app` records the choice.
"""

from typing import Any

from ..flower_apps import AppRun
from .choices import Choices
from .privacy import Dp
from .recipe import Recipe

_DEFAULTS = Dp()


def drops_noise(recipe: Recipe, app: AppRun) -> bool:
    """Return whether the run would train with less noise than the app's, only because of Murmur's defaults."""
    dp = recipe.dp
    if dp.replaces_app or not recipe.rounds:
        return False
    if dp.mode == "off":
        return app.noise is not None or any("dp.mode" in obstacle.unless for obstacle in app.obstacles)
    if app.noise is None or dp.noise_multiplier != _DEFAULTS.noise_multiplier:
        return False
    return dp.noise_multiplier < app.noise.mean_sd * recipe.cohort.size


def chosen_dp_values(dp: Dp) -> dict[str, Any]:
    """Return a stored run's [dp] without the defaults that nobody chose, for a form or a clone that changes it."""
    values = dp.model_dump(exclude_defaults=True, exclude={"replaces_app"})
    if dp.mode != "off":
        values["clip_norm"] = dp.clip_norm
    if dp.replaces_app:
        values[_deciding_key(dp)] = getattr(dp, _deciding_key(dp))
    return values


def with_recorded_choice(recipe: Recipe, choices: Choices) -> Recipe:
    """Set `dp.replaces_app` if the user has named the mode "off", or a noise that equals Murmur's default."""
    dp = recipe.dp
    key = _deciding_key(dp)
    if f"dp.{key}" not in choices.chosen or getattr(dp, key) != getattr(_DEFAULTS, key):
        return recipe
    return recipe.model_copy(update={"dp": dp.model_copy(update={"replaces_app": True})})


def _deciding_key(dp: Dp) -> str:
    return "mode" if dp.mode == "off" else "noise_multiplier"
