"""Who may do what: one table, used by the pages, the API and the buttons."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from typing import Literal, NamedTuple

from ..errors import NotAllowed

Role = Literal["viewer", "researcher", "admin"]
ROLES: tuple[Role, ...] = ("viewer", "researcher", "admin")  # each includes the rights of the previous ones


class Right(StrEnum):
    READ = "see the pages"
    CREDENTIAL = "create own API tokens, revoke tokens and end sessions"
    START = "upload a model and start a run"
    STEER = "pause, resume or stop a run"
    ADMINISTER = "approve clients, move aliases and manage users"


# What each right applies to: "all", or "own": what the account created. Roles lack the rights that are not listed.
RIGHTS: dict[Role, dict[Right, Literal["all", "own"]]] = {
    "viewer": {Right.READ: "all", Right.CREDENTIAL: "own"},
    "researcher": {Right.READ: "all", Right.CREDENTIAL: "own", Right.START: "all", Right.STEER: "own"},
    "admin": dict.fromkeys(Right, "all"),
}


class Owner(NamedTuple):
    """The owner of an object. id: `Account.id`; empty if the account is unknown."""

    id: str
    name: str


@dataclass(frozen=True, kw_only=True, slots=True)
class Account:
    """Who makes a request, and with which session or API token.

    id: never used again for another account. credential: `CredentialView.id` of the session or token.
    """

    id: str
    name: str
    role: Role
    credential: str = ""

    def may(self, right: str, owner: str | None = None) -> bool:
        """Whether to show a button. The request itself is checked again.

        owner: id of the account that created the object; None if it does not exist yet.
        """
        scope = RIGHTS[self.role].get(Right[right])
        return scope == "all" or (scope == "own" and owner in (None, self.id))


def require(account: Account, right: Right, owner: Callable[[], Owner | None]) -> None:
    """Raise NotAllowed unless the account has the right. `owner` is called only if the answer depends on it."""
    scope = RIGHTS[account.role].get(right)
    if scope is None:
        raise NotAllowed(f"{account.name} is a {account.role} and may not {right}")
    if scope == "own" and (found := owner()) is not None and found.id != account.id:
        whose = f"an earlier {found.name}" if found.name == account.name else found.name or "nobody"
        raise NotAllowed(f"{account.name} is a {account.role}: this is {whose}'s, and only an admin may change it")


def least(one: Role, other: Role | None) -> Role:
    """The role with fewer rights; an API token never has more than its account."""
    return one if other is None or ROLES.index(one) <= ROLES.index(other) else other
