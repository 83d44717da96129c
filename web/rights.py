"""Authorization for the pages and the JSON API."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from murmur.protocol.views.roles import Account, Owner, Right, require

from .console import Console


def authorize(console: Console, account: Account, right: Right, path_params: Mapping[str, Any]) -> None:
    """Check that an account has the right that a route needs.

    Some roles have a right only for their own runs or credentials. Only then is the object's owner looked up.

    Args:
        console: The coordinator's service, which knows the owners.
        account: The account that makes the request.
        right: The right that the route needs.
        path_params: The route's path parameters. `run` or `id` names a run, and `credential` a session or token.

    Raises:
        NotAllowed: The account lacks the right.
        NotFound: The object whose owner is needed does not exist.
    """

    def find_owner() -> Owner | None:
        if "credential" in path_params:
            return console.holder_of(path_params["credential"])
        if right is Right.STEER:
            run = console.run(path_params.get("run") or path_params["id"]).run
            return Owner(run.owner, run.created_by)
        return None

    require(account, right, find_owner)
