"""Authentication of users: passwords, sessions, one-time links, API tokens. The database has only hashes."""

import hashlib
import secrets
import threading

from cryptography.exceptions import InvalidKey
from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

from murmur.protocol.errors import Conflict, NotAuthenticated, OperatorError
from murmur.protocol.reasons import Why
from murmur.protocol.views.account_names import OPERATOR, account_name, normalize_name
from murmur.protocol.views.accounts import CredentialView, UserView
from murmur.protocol.views.roles import Account, Role

from ..store import Store
from ..store.access.accounts import Identity
from ..store.access.credentials import Kind

LINK_S = 15 * 60  # lifetime of a one-time link
WELCOME_S = 3 * 86_400  # lifetime of a new user's link

# OWASP's first recommendation for Argon2id: 19 MiB, two passes, one lane.
MEMORY_KIB = 19_456
PASSES = 2
_DUMMY_HASH = f"$argon2id$v=19$m={MEMORY_KIB},t={PASSES},p=1${'A' * 22}${'A' * 43}"  # as slow to check as a real hash
_verification_slots = threading.Semaphore(2)  # each check needs 19 MiB and tens of milliseconds of CPU


class People:
    """Accounts and their credentials. Where a name may be None, it means the operator of the coordinator's machine."""

    def __init__(self, store: Store, *, session_s: float, passwords: bool = True) -> None:
        """Use the store's accounts. If `passwords` is False, only the provider and the operator's link sign in."""
        self._accounts = store.accounts
        self._credentials = store.credentials
        self.session_s = session_s
        self.passwords = passwords

    def require_passwords(self) -> None:
        """Raise Conflict if signing in with local accounts is turned off."""
        if not self.passwords:
            raise Conflict(Why.PASSWORDS_OFF())

    def add(self, name: str, role: Role, password: str | None = None, *, by: str = OPERATOR) -> str:
        """Add an account, and return its stored name. Without a password, only one-time links can sign it in.

        Raises:
            BadRequest: The name is reserved or invalid.
            Conflict: The account exists.
        """
        name = account_name(name)
        password_hash = None if password is None else _hash_new_password(password)
        self._accounts.add(name, role, password_hash, by=by)
        return name

    def all(self) -> list[UserView]:
        """Return every account, sorted by name."""
        return self._accounts.all()

    def find(self, name: str) -> str | None:
        """Return the stored name of an account, or None. Releases up to 0.1.0 stored names as they were typed."""
        for candidate in (name, normalize_name(name)):
            if self._accounts.role(candidate) is not None:
                return candidate
        return None

    def set_role(self, name: str, role: Role, *, by: str = OPERATOR) -> None:
        """Change an account's role. Raises NotFound, and Conflict if no admin would be left."""
        self._accounts.set_role(name, role, by=by)

    def remove(self, name: str, *, by: str = OPERATOR) -> None:
        """Remove an account with its credentials. Raises NotFound, and Conflict for the last admin."""
        self._accounts.remove(name, by=by)

    def credentials(self, name: str | None = None, *, made_by: str = "") -> list[CredentialView]:
        """Return the sessions and API tokens of one account or of all.

        With `made_by`, the id of an API token, return only that token and those that it created.
        """
        return self._credentials.credentials(name, made_by=made_by)

    def withdraw(self, id: str, *, by: str = OPERATOR) -> None:
        """Revoke a token or end a session. Raises NotFound."""
        self._credentials.withdraw(id, by=by)

    def reset_password(self, name: str, password: str, *, by: str = OPERATOR) -> None:
        """Set a password without knowing the current one, and end all sessions and one-time links of the account."""
        self.require_passwords()
        self._accounts.set_password(name, _hash_new_password(password), by=by)

    def change_password(self, name: str, password: str, *, before: str, session: str) -> None:
        """Change the user's own password, and end their other sessions and one-time links.

        Args:
            name: The account's name.
            password: The new password.
            before: The current password, if there is one.
            session: The `CredentialView.id` of the session to keep.

        Raises:
            NotAuthenticated: `before` is wrong.
        """
        self.require_passwords()
        stored_hash = self._accounts.password(name)
        if stored_hash is not None and not _password_matches(before, stored_hash):
            raise NotAuthenticated(Why.WRONG_PASSWORD())
        self._accounts.set_password(name, _hash_new_password(password), by=name, session=session)

    def login(self, name: str, password: str) -> str:
        """Check a password, and return a new session's token.

        Raises:
            NotAuthenticated: The name is unknown or the password is wrong. Both cases take the same time.
        """
        self.require_passwords()
        stored_hash = self._accounts.password(name)
        if not _password_matches(password, stored_hash or _DUMMY_HASH) or stored_hash is None:
            raise NotAuthenticated()

        session = new_token()
        self._credentials.sign_in(name, hash_token(session), lifetime_s=self.session_s)
        return session

    def provider_login(self, identity: Identity) -> str:
        """Return a session's token for a user whom the provider signed in. Raises NotAuthenticated without a role."""
        session = new_token()
        self._accounts.sign_in(identity, hash_token(session), lifetime_s=self.session_s)
        return session

    def link(self, name: str | None, *, lifetime_s: float = LINK_S, by: str = OPERATOR) -> str:
        """Return a token for a single sign-in. Raises NotFound, and Conflict if the account can't use links."""
        if name is not None:
            self.require_passwords()
        link = new_token()
        self._credentials.grant(name, "link", hash_token(link), lifetime_s=lifetime_s, by=by)
        return link

    def redeem(self, link: str) -> str | None:
        """Exchange a one-time link for a session's token, or return None if the link is not valid."""
        session = new_token()
        is_valid = self._credentials.redeem(
            hash_token(link), hash_token(session), lifetime_s=self.session_s, only_operator=not self.passwords
        )
        return session if is_valid else None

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
        """Create an API token. Only this result contains the token itself, because the store has just its hash.

        Args:
            name: The account that owns the token, or None for the operator.
            lifetime_s: How long the token is valid.
            label: The token's purpose.
            role: Its rights, if they are less than the account's.
            by: Who creates it, for the audit log.
            parent: The `CredentialView.id` of the creating API token, if any. The new token ends with it.
            creator: The `CredentialView.id` of the creating session or API token.

        Raises:
            Conflict: The sign-in policy forbids the token.
        """
        token = new_token()
        credential = self._credentials.grant(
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
        return credential.model_copy(update={"token": token})

    def replace(self, old: str, new: str) -> None:
        """End an API token; those that it created now belong to the new one."""
        self._credentials.replace(hash_token(old), hash_token(new))

    def holder(self, kind: Kind, token: str) -> Account | None:
        """Return the account of this session, link or API token, or None if it is not valid."""
        return self._credentials.holder(kind, hash_token(token))

    def end(self, token: str) -> None:
        """End a session, link or API token, with the tokens that it created."""
        self._credentials.end(hash_token(token))


def new_token() -> str:
    """Return 256 random bits as URL-safe text."""
    return secrets.token_urlsafe(32)


def hash_token(token: str) -> str:
    """Return the hash under which a token is stored. Tokens are 256 random bits, so a plain hash protects them."""
    return hashlib.sha256(token.encode()).hexdigest()


def _hash_new_password(password: str) -> str:
    """Return the hash to store for a new password. Raises OperatorError if the password is too short."""
    if len(password) < 12:
        raise OperatorError(Why.PASSWORD_TOO_SHORT())
    return _hash_password(password)


def _password_matches(password: str, stored_hash: str) -> bool:
    with _verification_slots:
        try:
            Argon2id.verify_phc_encoded(password.encode(), stored_hash)
        except InvalidKey:
            return False
    return True


def _hash_password(password: str) -> str:
    kdf = Argon2id(salt=secrets.token_bytes(16), length=32, iterations=PASSES, lanes=1, memory_cost=MEMORY_KIB)
    return kdf.derive_phc_encoded(password.encode())
