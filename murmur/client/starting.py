"""The requests that start runs. They can be repeated without starting a second run."""

from __future__ import annotations

import logging
import secrets
from typing import Any

from murmur.client.model_upload import UNKNOWN_ROUTE_STATUSES, SendRequest, repeat_until_done
from murmur.client.transport import parse_json
from murmur.protocol.errors import BadRequest, MurmurError, OperatorError
from murmur.protocol.preparation import ValuesRequest
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.choices import request_values
from murmur.protocol.recipes.profile import TaskProfile
from murmur.protocol.recipes.sites import resolve_for_sites
from murmur.protocol.views import ClientView

log = logging.getLogger(__name__)


def start_recipe(
    request: SendRequest,
    recipe: Recipe,
    sha256: str | None,
    code: str = "",
    *,
    is_random: bool = False,
    profile: TaskProfile | None = None,
    clone_of: str = "",
    values: ValuesRequest | None = None,
    is_from_code: bool = False,
) -> str:
    """Start a run from the uploaded model with this hash, or without a first model, and return the run's id."""
    about_model = {"code": code, "is_random": is_random, "is_from_code": is_from_code}
    params = {name: value for name, value in about_model.items() if value}
    body: dict[str, Any] = {"recipe": request_values(recipe), "model": sha256}
    if profile:
        body["profile"] = profile.model_dump(mode="json", exclude_defaults=True)
    if clone_of:
        body["clone_of"] = clone_of
    if values:
        body["values"] = values.model_dump(exclude_defaults=True)

    try:
        return _start(request, body, params)
    except BadRequest as error:
        if recipe.args:
            raise OperatorError(f"args need a coordinator of release 0.7.0 or later: {error.detail}") from None
        if values:
            raise OperatorError(f"shared values need a coordinator of release 0.6.0 or later: {error.detail}") from None
        return _start(request, {"recipe": _for_older_coordinator(request, recipe, profile), "model": sha256}, params)


def _for_older_coordinator(request: SendRequest, recipe: Recipe, profile: TaskProfile | None) -> dict[str, Any]:
    """Resolve a recipe here, because a coordinator before 0.5.0 rejects a profile and keys that it does not know."""
    clients = [ClientView.model_validate(client) for client in parse_json(request("GET", "/clients"))]
    resolved, provenance = resolve_for_sites(recipe, clients, profile)
    for warning in provenance.warnings:
        log.warning(warning)
    if resolved.fallback:
        log.warning("the coordinator is too old for the recipe's fallback: name the task's code, or set [train]")
    left_out = {"fallback"} if "seed" in provenance.sources else {"fallback", "seed"}
    values = resolved.model_dump(mode="json", exclude=left_out)
    values["strategy"].pop("variant", None)
    return values


def _start(request: SendRequest, body: dict[str, Any], params: dict[str, Any]) -> str:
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
