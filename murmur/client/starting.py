"""The requests that start runs. They can be repeated without starting a second run."""

from __future__ import annotations

import secrets
from typing import Any

from murmur.client.model_upload import UNKNOWN_ROUTE_STATUSES, SendRequest, repeat_until_done
from murmur.client.transport import parse_json
from murmur.protocol.errors import MurmurError
from murmur.protocol.flower_apps import TRAIN_SETTINGS
from murmur.protocol.recipe import Recipe, apply_changes, parse_recipe
from murmur.protocol.recipes.built_in import may_be_built_in
from murmur.protocol.recipes.flower_noise import chosen_dp_values
from murmur.protocol.views import RunView


def recipe_json(recipe: Recipe) -> dict[str, Any]:
    """Return a recipe for a request, without the settings that the coordinator chooses unless the user has set them.

    These are what a Flower app's ServerApp or a built-in task decides, and a new seed for a repeated run.
    """
    unset: dict[str, Any] = {name: True for name in ("rounds", "seed") if name not in recipe.model_fields_set}
    unset["train"] = {*TRAIN_SETTINGS} - recipe.train.model_fields_set
    for name in ("cohort", "strategy", "dp"):
        table = getattr(recipe, name)
        unset[name] = type(table).model_fields.keys() - table.model_fields_set
    if not may_be_built_in(recipe):
        return recipe.model_dump(mode="json", exclude=unset)

    if "metrics" not in recipe.model_fields_set:
        unset["metrics"] = True
    unset["train"] = type(recipe.train).model_fields.keys() - recipe.train.model_fields_set
    values = recipe.model_dump(mode="json", exclude=unset)

    # `model_dump` omits these at their defaults, but the user may have chosen just those.
    for name in {"schedule", "standardize"} & recipe.train.model_fields_set:
        values["train"][name] = getattr(recipe.train, name)
    return values


def start_recipe(
    request: SendRequest, recipe: Recipe, sha256: str | None, code: str = "", *, is_random: bool = False
) -> str:
    """Start a run from the uploaded model with this hash, or without a first model, and return the run's id."""
    body = {"recipe": recipe_json(recipe), "model": sha256}
    params = {name: value for name, value in (("code", code), ("is_random", is_random)) if value}
    try:
        return start_once(request, "/runs", json=body, params=params)
    except MurmurError as error:
        # "gateway" is the HTTP status of a response that is not in the coordinator's error format.
        if error.facts.get("gateway") not in UNKNOWN_ROUTE_STATUSES:
            raise
        # A coordinator of version 0.1 only has the route without a key.
        return parse_json(request("POST", "/runs", json=body, params=params))["id"]


def start_once(request: SendRequest, collection: str, **options: Any) -> str:
    """Start a run under a path such as "/evaluations", and return its id.

    The request is repeated while the coordinator answers 202 (still working), or is briefly unavailable.
    """
    idempotency_key = secrets.token_hex(16)
    response = repeat_until_done(lambda: request("PUT", f"{collection}/{idempotency_key}", **options))
    return response.json()["id"]


def cloned_recipe(original: RunView, changes: dict[str, Any]) -> Recipe:
    """Return a run's recipe with its current description and tags, and with the changes of `Client.clone_run`."""
    # Without the seed of a masked run, the coordinator chooses a new one.
    excluded = {"seed"} if original.recipe.secure.on else set[str]()
    values = original.recipe.model_dump(mode="json", exclude=excluded)
    values |= original.model_dump(include={"description", "tags"})
    if changes.keys() & {"dp__mode", "dp__noise_multiplier"}:  # among all other keys, these would not count as chosen
        values["dp"] = chosen_dp_values(original.recipe.dp)
    return parse_recipe(apply_changes(values, changes), where=f"run {original.id}")
