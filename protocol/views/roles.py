"""Who may do what: one table, used by the pages, the API and the buttons."""

from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from typing import Literal, NamedTuple

from ..errors import NotAllowed

Role = Literal["viewer", "researcher", "admin"]
ROLES: tuple[Role, ...] = ("viewer", "researcher", "admin")  # each includes the rights of the previous ones


class Right(StrEnum):
    """What an account may do. The values complete the sentence "… may not"."""

    READ = "see the pages"
    CREDENTIAL = "create own API tokens, revoke tokens and end sessions"
    START = "upload a model and start a run"
    STEER = "pause, resume or stop a run"
    DELETE = "delete a run or its model files"
    LEAD = "replace a study's dictionary or make a release"
    ADMINISTER = "approve clients, move aliases and manage users"


# What each right applies to: "all", or "own": what the account created. Roles lack the rights that are not listed.
RIGHTS: dict[Role, dict[Right, Literal["all", "own"]]] = {
    "viewer": {Right.READ: "all", Right.CREDENTIAL: "own"},
    "researcher": {
        Right.READ: "all",
        Right.CREDENTIAL: "own",
        Right.START: "all",
        Right.STEER: "own",
        Right.DELETE: "own",
        Right.LEAD: "own",
    },
    "admin": dict.fromkeys(Right, "all"),
}


class Owner(NamedTuple):
    """The owner of an object.

    Attributes:
        id: Its `Account.id`; empty if the account is unknown.
        name: The account's name.
        of: What a refusal calls the object, such as "the study heart".
    """

    id: str
    name: str
    of: str = "this"


@dataclass(frozen=True, kw_only=True, slots=True)
class Account:
    """Who makes a request, and with which session or API token.

    Attributes:
        id: An identifier that is never used again for another account.
        credential: The `CredentialView.id` of the session or token.
    """

    id: str
    name: str
    role: Role
    credential: str = ""

    def may(self, right: str, owner: str | None = None) -> bool:
        """Return whether to show a button. The request itself is checked again.

        Args:
            right: The name of a `Right`, such as "STEER".
            owner: The id of the account that created the object; None if it has no owner, or does not exist yet.
        """
        scope = RIGHTS[self.role].get(Right[right])
        return scope == "all" or (scope == "own" and owner in (None, self.id))


def require(account: Account, right: Right, owner: Callable[[], Owner | None]) -> None:
    """Raise NotAllowed unless the account has the right.

    Args:
        account: Who makes the request.
        right: The right that the request needs.
        owner: A function that returns the owner of the request's object, or None if there is none. It is called only
            if the account has the right for its own objects alone.
    """
    scope = RIGHTS[account.role].get(right)
    if scope is None:
        raise NotAllowed(f"{account.name} is a {account.role} and may not {right}")
    if scope == "all":
        return

    creator = owner()
    if creator is None or creator.id == account.id:
        return

    owner_name = creator.name or "no account"
    if creator.name == account.name:  # another account had this name before
        owner_name = f"an earlier account named {creator.name}"
    raise NotAllowed(
        f"{creator.of} belongs to {owner_name}: only its owner or an admin may change it", owner=creator.name
    )


def lesser_role(role: Role, other: Role | None) -> Role:
    """Return the role with fewer rights. An API token never has more than its account."""
    if other is None:
        return role
    return role if ROLES.index(role) <= ROLES.index(other) else other
