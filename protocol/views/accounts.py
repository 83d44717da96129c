"""Views of accounts, sessions and API tokens, without secrets."""

from datetime import datetime
from typing import Literal, NamedTuple

from pydantic import Field

from .base import View
from .roles import Role


class UserView(View):
    """An account.

    Attributes:
        password: Whether it has a password.
        second_factor: Whether it has a second factor.
        provider: The issuer, if it signs in through one.
    """

    name: str
    role: Role
    password: bool
    created_at: datetime
    second_factor: bool = False
    provider: str = ""


class SignInPolicy(View):
    """The rules for signing in.

    Attributes:
        second_factor: Whether every account needs a second factor.
        token_days: The maximum age of API tokens; 0 for no limit.
    """

    second_factor: bool = False
    token_days: int = Field(default=0, ge=0, le=3650)


class Challenge(NamedTuple):
    """A request for a code of the second factor.

    Attributes:
        name: The account's name.
        credential: The id of its session.
        pending: Whether the sign-in depends on the code.
        secret: The secret for an authenticator app that is not set up yet.
        uri: The address with which such an app is set up.
    """

    name: str
    credential: str
    pending: bool
    secret: str = ""
    uri: str = ""


class CredentialView(View):
    """A session or an API token.

    Attributes:
        id: Its identifier, which can't be used to sign in.
        role: Its role, which never has more rights than the account's.
        used_at: Its last use, accurate to a minute.
        token: The token itself. It is shown once, when it is created.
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
