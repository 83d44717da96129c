"""Authorization for the pages and the JSON API."""

from collections.abc import Mapping
from typing import Any

from murmur.protocol.errors import NotAllowed
from murmur.protocol.views.roles import Account, Owner, Right, require

from .console import Console


def authorize(console: Console, account: Account, right: Right, path_params: Mapping[str, Any]) -> None:
    """Check that an account has the right that a route needs.

    Some roles have a right only for their own runs, studies or credentials. Only then is the owner looked up.

    Args:
        console: The coordinator's service, which knows the owners.
        account: The account that makes the request.
        right: The right that the route needs.
        path_params: The route's path parameters. `run` or `id` names a run, `name` a study, and `credential` a session
            or token.

    Raises:
        NotAllowed: The account lacks the right.
        NotFound: The object whose owner is needed does not exist.
    """

    def find_owner() -> Owner | None:
        if "credential" in path_params:
            return console.holder_of(path_params["credential"])
        if right is Right.LEAD:
            return console.study_owner(path_params["name"])
        if right in (Right.STEER, Right.DELETE):
            return _run_owner(console, path_params.get("run") or path_params["id"], right)
        return None

    require(account, right, find_owner)


def is_allowed(console: Console, account: Account, right: Right, **path_params: str) -> bool:
    """Return whether `authorize` lets a request pass, so that a page shows its button."""
    try:
        authorize(console, account, right, path_params)
    except NotAllowed:
        return False
    return True


def _run_owner(console: Console, run_id: str, right: Right) -> Owner:
    """Return a run's owner. Raises NotAllowed if even the owner lacks the right."""
    run = console.run(run_id, rounds=0).run
    if right is Right.DELETE and console.only_admins_delete(run_id):
        raise NotAllowed(
            f"{run.created_by} started the run {run_id} before owners could delete their runs: only an admin may "
            "delete it or its model files",
            owner=run.created_by,
        )
    return Owner(run.owner, run.created_by, of=f"the run {run_id}")
