"""The part of the console that signs people in."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from murmur.protocol.views.accounts import Challenge, SignInPolicy
from murmur.protocol.views.roles import Account


class Sessions(Protocol):
    """Part of `Console`. address: of the user, for recording failures in the audit log.

    If an account needs a second factor, a new session is pending: it has no `account` until `enter_code` replaces it.
    """

    def sign_in_ways(self) -> tuple[bool, str]:
        """Whether local accounts may sign in, and the provider's label if there is one."""
        ...

    def login(self, user: str, password: str, address: str) -> str | None:
        """A new session's token or None, after the same time for unknown users. Raises TooManyTries."""
        ...

    def link_account(self, link_token: str, address: str) -> Account | None:
        """The account that a one-time link would sign in; None if it is not valid. The link stays valid."""
        ...

    def redeem(self, link_token: str, address: str) -> str | None:
        """A new session's token for a one-time sign-in link, which is used up; None if it is not valid."""
        ...

    def account(self, session_token: str) -> Account | None:
        """The session's account; None if it is unknown, pending, ended or expired."""
        ...

    def logout(self, session_token: str) -> None:
        """End a session; ignores an unknown token."""
        ...

    def provider_address(self, secret: str) -> str:
        """Where a browser signs in. secret: random, and known only to that browser. Raises Unavailable."""
        ...

    def provider_login(self, secret: str, answer: Mapping[str, str], address: str) -> str:
        """A new session's token for the provider's answer. Raises NotAuthenticated and Unavailable."""
        ...

    def challenge(self, token: str) -> Challenge | None:
        """What this session must enter or may set up; None if there is nothing."""
        ...

    def enter_code(self, token: str, code: str, address: str) -> tuple[str, list[str]]:
        """Answer the challenge; returns a new session's token, and recovery codes if this has set up an app.

        Raises BadRequest for a wrong code, and TooManyTries.
        """
        ...

    def remove_second_factor(self, account: Account, code: str, address: str) -> None:
        """Remove one's own second factor. Raises the same errors as `enter_code`."""
        ...

    def reset_second_factor(self, name: str, by: str) -> None:
        """Remove another user's second factor, and end their sessions. Raises NotFound."""
        ...

    def sign_in_policy(self) -> SignInPolicy: ...

    def set_sign_in_policy(self, policy: SignInPolicy, account: Account) -> None:
        """Raises Conflict if the policy would end the account's own session."""
        ...
