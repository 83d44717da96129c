"""Views of accounts, sessions and API tokens, without secrets."""

from __future__ import annotations

from datetime import datetime
from typing import Literal, NamedTuple

from pydantic import Field

from . import View
from .roles import Role


class UserView(View):
    """An account. password, second_factor: whether it has one. provider: the issuer, if it signs in through one."""

    name: str
    role: Role
    password: bool
    created_at: datetime
    second_factor: bool = False
    provider: str = ""


class SignInPolicy(View):
    """second_factor: every account needs one. token_days: the maximum age of API tokens; 0 for none."""

    second_factor: bool = False
    token_days: int = Field(default=0, ge=0, le=3650)


class Challenge(NamedTuple):
    """A request for a code. pending: the sign-in depends on it. secret, uri: for an app that is not set up yet."""

    name: str
    credential: str
    pending: bool
    secret: str = ""
    uri: str = ""


class CredentialView(View):
    """A session or an API token. `id` can't be used to sign in; `token` is shown once, when it is created.

    role: never more than the account's. used_at: accurate to a minute.
    """

    id: str
    kind: Literal["session", "api"]
    account: str
    name: str = ""
    role: Role
    created_at: datetime
    expires_at: datetime
    used_at: datetime | None = None
    token: str = ""


class Profile(View):
    """How people know a client: the name of its organization, and whom to call there."""

    display_name: str = Field(default="", max_length=200, pattern=r"^[^\x00-\x1f]*$")
    contact: str = Field(default="", max_length=200, pattern=r"^[^\x00-\x1f]*$")
