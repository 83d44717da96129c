"""Authentication of users: passwords, sessions, one-time links, API tokens. The database has only hashes."""

from __future__ import annotations

import hashlib
import secrets
import threading

from cryptography.exceptions import InvalidKey
from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

from murmur.protocol.errors import Conflict, NotAuthenticated, OperatorError
from murmur.protocol.reasons import Why
from murmur.protocol.views.account_names import OPERATOR, account_name, normalized
from murmur.protocol.views.accounts import CredentialView, UserView
from murmur.protocol.views.roles import Account, Role

from ..store import Store
from ..store.access.accounts import Identity
from ..store.access.credentials import Kind

LINK_S = 15 * 60
WELCOME_S = 3 * 86_400  # of a new user's link
MEMORY_KIB, PASSES = 19_456, 2  # OWASP's first recommendation for Argon2id: 19 MiB, two passes, one lane
_NO_PASSWORD = f"$argon2id$v=19$m={MEMORY_KIB},t={PASSES},p=1${'A' * 22}${'A' * 43}"  # as slow to check as a real hash
_slots = threading.Semaphore(2)  # each check needs 19 MiB and tens of milliseconds of CPU


class People:
    """Accounts and their credentials. Where a name may be None, it means the operator of the coordinator's machine."""

    def __init__(self, store: Store, *, session_s: float, passwords: bool = True) -> None:
        """passwords: False if only the provider and the operator's link sign in."""
        self._accounts = store.accounts
        self._credentials = store.credentials
        self.session_s = session_s
        self.passwords = passwords

    def require_passwords(self) -> None:
        if not self.passwords:
            raise Conflict(Why.PASSWORDS_OFF())

    def add(self, name: str, role: Role, password: str | None = None, *, by: str = OPERATOR) -> str:
        """Add an account; returns its stored name. Without a password, only one-time links can sign it in.

        Raises BadRequest for a reserved or invalid name, and Conflict for an existing one.
        """
        name = account_name(name)
        self._accounts.add(name, role, None if password is None else _checked(password), by=by)
        return name

    def all(self) -> list[UserView]:
        return self._accounts.all()

    def find(self, name: str) -> str | None:
        """The stored name of an account, if it exists; releases up to 0.1.0 stored names as typed."""
        return next((n for n in (name, normalized(name)) if self._accounts.role(n) is not None), None)

    def set_role(self, name: str, role: Role, *, by: str = OPERATOR) -> None:
        """Raises NotFound, and Conflict if no admin would be left."""
        self._accounts.set_role(name, role, by=by)

    def remove(self, name: str, *, by: str = OPERATOR) -> None:
        """Remove an account with its credentials. Raises NotFound, and Conflict for the last admin."""
        self._accounts.remove(name, by=by)

    def credentials(self, name: str | None = None, *, made_by: str = "") -> list[CredentialView]:
        """Sessions and API tokens of one account or of all; made_by: only one API token and those that it created."""
        return self._credentials.credentials(name, made_by=made_by)

    def withdraw(self, id: str, *, by: str = OPERATOR) -> None:
        """Revoke a token or end a session. Raises NotFound."""
        self._credentials.withdraw(id, by=by)

    def reset_password(self, name: str, password: str, *, by: str = OPERATOR) -> None:
        """Set a password without knowing the current one; ends all sessions and one-time links of the account."""
        self.require_passwords()
        self._accounts.set_password(name, _checked(password), by=by)

    def change_password(self, name: str, password: str, *, before: str, session: str) -> None:
        """Change one's own password; ends the account's other sessions and its one-time links.

        before: the current password, if there is one; raises NotAuthenticated if it is wrong. session: the
        `CredentialView.id` of the session to keep.
        """
        self.require_passwords()
        known = self._accounts.password(name)
        if known is not None and not _fits(before, known):
            raise NotAuthenticated(Why.WRONG_PASSWORD())
        self._accounts.set_password(name, _checked(password), by=name, session=session)

    def login(self, name: str, password: str) -> str:
        """A session token; raises NotAuthenticated, after the same time for an unknown name as for a wrong password."""
        self.require_passwords()
        known = self._accounts.password(name)
        if not _fits(password, known or _NO_PASSWORD) or known is None:
            raise NotAuthenticated()
        self._credentials.sign_in(name, hash_token(session := new_token()), lifetime_s=self.session_s)
        return session

    def provider_login(self, who: Identity) -> str:
        """A session token; raises NotAuthenticated for someone without a role."""
        self._accounts.sign_in(who, hash_token(session := new_token()), lifetime_s=self.session_s)
        return session

    def link(self, name: str | None, *, lifetime_s: float = LINK_S, by: str = OPERATOR) -> str:
        """A token for a single sign-in. Raises NotFound, and Conflict if the account can't use links."""
        if name is not None:
            self.require_passwords()
        self._credentials.grant(name, "link", hash_token(link := new_token()), lifetime_s=lifetime_s, by=by)
        return link

    def redeem(self, link: str) -> str | None:
        """Exchange a one-time link for a session token; None if the link is not valid."""
        session = new_token()
        fits = self._credentials.redeem(
            hash_token(link), hash_token(session), lifetime_s=self.session_s, only_operator=not self.passwords
        )
        return session if fits else None

    def api_token(
        self,
        name: str | None,
        *,
        lifetime_s: float,
        label: str = "",
        role: Role | None = None,
        by: str = OPERATOR,
        parent: str = "",
        creator: str = "",
    ) -> CredentialView:
        """An API token of an account; the result includes `token`. role: its rights, if less than the account's.

        parent: `CredentialView.id` of the API token that creates it; the new one ends with it.
        creator: the same of any session or token that creates it. Raises Conflict if the policy forbids the token.
        """
        token = new_token()
        made = self._credentials.grant(
            name,
            "api",
            hash_token(token),
            lifetime_s=lifetime_s,
            label=label,
            role=role,
            by=by,
            parent=parent,
            creator=creator,
        )
        return made.model_copy(update={"token": token})

    def replace(self, old: str, new: str) -> None:
        """End an API token; those that it created now belong to the new one."""
        self._credentials.replace(hash_token(old), hash_token(new))

    def holder(self, kind: Kind, token: str) -> Account | None:
        """The account of this session, link or API token; None if it is not valid."""
        return self._credentials.holder(kind, hash_token(token))

    def end(self, token: str) -> None:
        self._credentials.end(hash_token(token))


def new_token() -> str:
    return secrets.token_urlsafe(32)


def hash_token(token: str) -> str:
    """Tokens are 256 random bits, so a plain hash is sufficient protection."""
    return hashlib.sha256(token.encode()).hexdigest()


def _checked(password: str) -> str:
    if len(password) < 12:
        raise OperatorError(Why.PASSWORD_TOO_SHORT())
    return _hash_password(password)


def _fits(password: str, phc: str) -> bool:
    with _slots:
        try:
            Argon2id.verify_phc_encoded(password.encode(), phc)
        except InvalidKey:
            return False
    return True


def _hash_password(password: str) -> str:
    kdf = Argon2id(salt=secrets.token_bytes(16), length=32, iterations=PASSES, lanes=1, memory_cost=MEMORY_KIB)
    return kdf.derive_phc_encoded(password.encode())
