"""Accounts of users: names, roles and password hashes."""

import logging
import re
import secrets
from itertools import count
from typing import NamedTuple

from sqlalchemy import delete, func, insert, select, update

from murmur.protocol.errors import Conflict, NotAuthenticated, NotFound
from murmur.protocol.reasons import Why
from murmur.protocol.views.account_names import MOST_CHARS, RESERVED, normalize_name
from murmur.protocol.views.accounts import UserView
from murmur.protocol.views.roles import Role

from ..sql.database import Database, Transaction
from ..sql.times import utc
from ..tables import account, client, credential, invitation, second_factor
from .audit import append_audit_entry
from .credentials import (
    USABLE,
    Credentials,
    delete_credentials,
    has_id,
    open_session,
    require_local,
    revoke_credentials,
)

log = logging.getLogger(__name__)


class Identity(NamedTuple):
    """What an OpenID provider says about a person.

    Attributes:
        issuer: The provider.
        subject: The person's id at the provider.
        name: The preferred name for a new account.
        role: None if the person is in none of the groups that grant a role.
        verified: Whether the person signed in with a second factor.
        refusal: Why there is no role, if there is a more exact reason than that.
    """

    issuer: str
    subject: str
    name: str
    role: Role | None
    verified: bool
    refusal: str = ""


class Accounts:
    """The accounts of users, local ones and those of an OpenID provider."""

    def __init__(self, db: Database, credentials: Credentials) -> None:
        self._db = db
        self._credentials = credentials

    def all(self) -> list[UserView]:
        """Return all accounts, ordered by name."""
        with self._db.read() as connection:
            rows = connection.execute(select(account).order_by(account.c.name)).mappings().all()
            with_factor = set(connection.scalars(select(second_factor.c.account)))
        return [
            UserView(
                name=row["name"],
                role=row["role"],
                password=bool(row["password"]),
                created_at=utc(row["created_at"]),
                second_factor=row["name"] in with_factor,
                provider=row["issuer"] or "",
            )
            for row in rows
        ]

    def add(self, name: str, role: Role, password_phc: str | None, *, by: str) -> None:
        """Add an account. Raises Conflict if an account or a client has the name, in any letter case."""
        with self._db.write() as transaction:
            for existing in transaction.execute(select(account.c.name)).scalars().all():
                if existing.casefold() == name.casefold():
                    raise Conflict(Why.USER_EXISTS(user=existing))
            if _is_client_name(transaction, name.casefold()):
                raise Conflict(Why.NAME_OF_CLIENT(client=name))
            _insert_account(transaction, name, role, by, password=password_phc)

    def sign_in(self, person: Identity, session_hash: str, *, lifetime_s: float) -> None:
        """Open a session for a user of the OpenID provider. Create the account, or update its role, if necessary.

        The sign-in shows that this provider works, so the sessions and tokens of an earlier provider's accounts are
        revoked: nothing would update their roles again.

        Raises:
            NotAuthenticated: The provider grants the user no role. The account's sessions and tokens are revoked.
        """
        identity = {"issuer": person.issuer, "subject": person.subject}
        with self._db.write() as transaction:
            existing = transaction.execute(select(account).filter_by(**identity)).first()
            name = existing.name if existing else _free_name(transaction, person.name)

            if person.role is None:
                ended = _end_access(transaction, [name])
            else:
                if existing is None:
                    _insert_account(transaction, name, person.role, "coordinator", **identity)
                elif existing.role != person.role:
                    transaction.execute(update(account).filter_by(name=name).values(role=person.role))
                    append_audit_entry(transaction, "user changed", name, by="coordinator", role=person.role)
                factor = "provider" if person.verified else ""
                open_session(transaction, name, session_hash, lifetime_s, how="provider", factor=factor)
                ended = _end_access_of_other_issuers(transaction, person.issuer)

        self._credentials.report_ended(ended)  # ends their open event streams
        if person.role is None:  # raised only now, so that the revocations are committed
            raise NotAuthenticated(person.refusal or Why.NO_GROUP(user=person.name[:MOST_CHARS]))

    def set_role(self, name: str, role: Role, *, by: str) -> None:
        """Change an account's role, effective from its next request.

        Raises:
            NotFound: There is no such account.
            Conflict: No admin would be left, or the account belongs to the OpenID provider.
        """
        with self._db.write() as transaction:
            _update_local_account(transaction, name, role=role)
            _require_an_admin(transaction)
            transaction.append_event("audit", action="account changed", account=name, role=role)
            append_audit_entry(transaction, "user changed", name, by=by, role=role)

    def set_password(self, name: str, password_phc: str, *, by: str, session: str = "") -> None:
        """Replace a password, and end the account's sessions and one-time links. Its API tokens remain.

        Args:
            name: The account.
            password_phc: The new password's Argon2id hash, as a PHC string.
            by: Who changes it, for the audit log.
            session: The `CredentialView.id` of a session to keep.

        Raises:
            NotFound: There is no such account.
            Conflict: The account belongs to the OpenID provider.
        """
        with self._db.write() as transaction:
            _update_local_account(transaction, name, password=password_phc)
            other_sign_ins = (credential.c.account == name, credential.c.kind != "api", ~has_id(session))
            ended = delete_credentials(transaction, *other_sign_ins)
            append_audit_entry(transaction, "password changed", name, by=by)
        self._credentials.report_ended(ended)

    def remove(self, name: str, *, by: str) -> None:
        """Remove an account with all of its sessions and tokens. Raises NotFound; Conflict for the last admin."""
        with self._db.write() as transaction:
            ended = delete_credentials(transaction, credential.c.account == name)
            transaction.execute(delete(second_factor).where(second_factor.c.account == name))
            if not transaction.execute(delete(account).where(account.c.name == name)).rowcount:
                raise NotFound(Why.NO_USER(user=name))
            _require_an_admin(transaction)
            transaction.append_event("audit", action="account removed", account=name)
            append_audit_entry(transaction, "user removed", name, by=by)
        self._credentials.report_ended(ended)

    def password(self, name: str) -> str | None:
        """Return the Argon2id PHC string to check a password against; None if there is no such account or password."""
        with self._db.read() as connection:
            return connection.scalar(select(account.c.password).where(account.c.name == name))

    def role(self, name: str) -> Role | None:
        with self._db.read() as connection:
            return connection.scalar(select(account.c.role).where(account.c.name == name))

    def has_admin(self) -> bool:
        with self._db.read() as connection:
            return connection.scalar(select(account.c.name).where(account.c.role == "admin").limit(1)) is not None


def _insert_account(
    transaction: Transaction, name: str, role: Role, by: str, password: str | None = None, **identity: str
) -> None:
    """Insert an account and log it. For a provider's user, `identity` has the issuer and the subject."""
    values = {"name": name, "id": secrets.token_hex(8), "role": role, "password": password, **identity}
    transaction.execute(insert(account).values(**values, created_at=transaction.now))
    transaction.append_event("audit", action="account added", account=name, role=role)
    details = {"identity": " ".join(identity.values())} if identity else {}
    append_audit_entry(transaction, "user added", name, by=by, role=role, **details)


def _end_access(transaction: Transaction, names: list[str]) -> list[str]:
    """Revoke all credentials of these accounts, and return their hashes."""
    ended = revoke_credentials(transaction, "coordinator", credential.c.account.in_(names), USABLE)
    # Pending sign-ins and links end too, without an entry in the audit log.
    return ended + delete_credentials(transaction, credential.c.account.in_(names))


def _end_access_of_other_issuers(transaction: Transaction, issuer: str) -> list[str]:
    """Revoke the credentials of other providers' accounts, and return their hashes. Local accounts keep theirs."""
    has_credentials = account.c.name.in_(select(credential.c.account))
    of_other_issuer = select(account.c.name).where(account.c.issuer != issuer, has_credentials)
    names = list(transaction.execute(of_other_issuer).scalars())
    if not names:
        return []
    log.warning("sessions and tokens of an earlier provider revoked", extra={"accounts": names})
    return _end_access(transaction, names)


def _free_name(transaction: Transaction, preferred: str) -> str:
    """Return a valid name like the preferred one, with a number if an account, a client or Murmur itself has it."""
    printable = "".join(filter(str.isprintable, normalize_name(preferred)))
    without_slashes = re.sub(r"[/\\]", "-", printable)
    stem = without_slashes[: MOST_CHARS - 8].strip(". ") or "user"  # leaves space for the number

    account_names = transaction.execute(select(account.c.name)).scalars()
    taken = RESERVED | {name.casefold() for name in account_names}
    candidates = (stem if n == 1 else f"{stem} ({n})" for n in count(1))
    free_names = (name for name in candidates if name.casefold() not in taken)
    return next(name for name in free_names if not _is_client_name(transaction, name.casefold()))


def _update_local_account(transaction: Transaction, name: str, **values: str) -> None:
    """Update columns of an account. Raises NotFound, and Conflict for an account of the OpenID provider."""
    require_local(transaction, name)
    if not transaction.execute(update(account).where(account.c.name == name).values(**values)).rowcount:
        raise NotFound(Why.NO_USER(user=name))


def _is_client_name(transaction: Transaction, name: str) -> bool:
    """Return whether a client has this name, or is invited to enroll with it."""
    invited = select(invitation.c.name).where(invitation.c.name == name, invitation.c.expires_at > transaction.now)
    enrolled = select(client.c.id).where(client.c.id == name)
    return bool(transaction.scalar(enrolled) or transaction.scalar(invited))


def _require_an_admin(transaction: Transaction) -> None:
    """Raise Conflict, which rolls the transaction back, if it has left no admin."""
    if transaction.scalar(select(func.count()).select_from(account).where(account.c.role == "admin")) == 0:
        raise Conflict(Why.LAST_ADMIN())
