"""The requests that start runs. They can be repeated without starting a second run."""

import secrets
from typing import Any

from murmur.client.model_upload import SendRequest, repeat_until_done
from murmur.protocol.preparation import ValuesRequest
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.choices import request_values
from murmur.protocol.recipes.profile import TaskProfile


def start_recipe(
    request: SendRequest,
    recipe: Recipe,
    sha256: str | None,
    code: str = "",
    *,
    profile: TaskProfile | None = None,
    clone_of: str = "",
    values: ValuesRequest | None = None,
    is_from_code: bool = False,
) -> str:
    """Start a run from the uploaded model with this hash, or without a first model, and return the run's id."""
    about_model = {"code": code, "is_from_code": is_from_code}
    params = {name: value for name, value in about_model.items() if value}
    body: dict[str, Any] = {"recipe": request_values(recipe), "model": sha256}
    if profile:
        body["profile"] = profile.model_dump(mode="json", exclude_defaults=True)
    if clone_of:
        body["clone_of"] = clone_of
    if values:
        body["values"] = values.model_dump(exclude_defaults=True)
    return start_once(request, "/runs", json=body, params=params)


def start_once(request: SendRequest, collection: str, **options: Any) -> str:
    """Start a run under a path such as "/evaluations", and return its id.

    The request is repeated while the coordinator answers 202 (still working), or is briefly unavailable.
    """
    idempotency_key = secrets.token_hex(16)
    response = repeat_until_done(lambda: request("PUT", f"{collection}/{idempotency_key}", **options))
    return response.json()["id"]
