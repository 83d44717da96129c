"""Authorization for the pages and the JSON API."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from murmur.protocol.views.roles import Account, Owner, Right, require

from .console import Console


def authorize(console: Console, account: Account, right: Right, about: Mapping[str, Any]) -> None:
    """Raise NotAllowed if an account lacks the route's right; NotFound if its object does not exist.

    about: the route's path parameters: a run is `run` or `id`, a session or token `credential`.
    """

    def owner() -> Owner | None:
        if "credential" in about:
            return console.holder_of(about["credential"])
        if right is Right.STEER:
            run = console.run(about.get("run") or about["id"]).run
            return Owner(run.owner, run.created_by)
        return None

    require(account, right, owner)
