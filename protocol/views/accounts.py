"""Views of accounts, sessions and API tokens, without secrets."""

from __future__ import annotations

from datetime import datetime
from typing import Literal

from pydantic import Field

from . import View
from .roles import Role


class UserView(View):
    """An account. password: whether it has one; otherwise its user signs in with one-time links and API tokens."""

    name: str
    role: Role
    password: bool
    created_at: datetime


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
