"""Accounts of users: names, roles and password hashes."""

from __future__ import annotations

import re
import secrets
from itertools import count
from typing import NamedTuple

from sqlalchemy import delete, func, insert, select, update

from murmur.protocol.errors import Conflict, NotAuthenticated, NotFound
from murmur.protocol.reasons import Why
from murmur.protocol.views.account_names import MOST_CHARS, RESERVED, normalized
from murmur.protocol.views.accounts import UserView
from murmur.protocol.views.roles import Role

from ..sql.database import Database, Transaction
from ..sql.times import utc
from ..tables import account, client, credential, invitation, second_factor
from .audit import note
from .credentials import USABLE, Credentials, end, named, open_session, require_local, withdraw


class Identity(NamedTuple):
    """What a provider says about a person. role: None without a listed group. verified: with a second factor."""

    issuer: str
    subject: str
    name: str
    role: Role | None
    verified: bool


class Accounts:
    def __init__(self, db: Database, credentials: Credentials) -> None:
        self._db = db
        self._credentials = credentials

    def all(self) -> list[UserView]:
        with self._db.read() as c:
            rows = c.execute(select(account).order_by(account.c.name)).mappings().all()
            with_factor = set(c.scalars(select(second_factor.c.account)))
        return [
            UserView(
                name=r["name"],
                role=r["role"],
                password=bool(r["password"]),
                created_at=utc(r["created_at"]),
                second_factor=r["name"] in with_factor,
                provider=r["issuer"] or "",
            )
            for r in rows
        ]

    def add(self, name: str, role: Role, password_phc: str | None, *, by: str) -> None:
        """Add an account. Raises Conflict if an account or a client has the name."""
        with self._db.write() as t:
            if t.scalar(select(account.c.name).where(account.c.name == name)) is not None:
                raise Conflict(Why.USER_EXISTS(user=name))
            if _is_clients(t, name.casefold()):
                raise Conflict(Why.NAME_OF_CLIENT(client=name))
            _insert(t, name, role, by, password=password_phc)

    def sign_in(self, who: Identity, session_hash: str, *, lifetime_s: float) -> None:
        """Open a session for a provider's user. Creates the account, or updates its role.

        Without a role, revokes the account's sessions and tokens, and raises NotAuthenticated.
        """
        ended = list[str]()
        identity = {"issuer": who.issuer, "subject": who.subject}
        with self._db.write() as t:
            known = t.execute(select(account).filter_by(**identity)).first()
            name = known.name if known else _free_name(t, who.name)
            if who.role is None:
                ended = withdraw(t, "coordinator", credential.c.account == name, USABLE)
                ended += end(t, credential.c.account == name)
            elif known is None:
                _insert(t, name, who.role, "coordinator", **identity)
            elif known.role != who.role:
                t.execute(update(account).filter_by(name=name).values(role=who.role))
                note(t, "user changed", name, by="coordinator", role=who.role)
            if who.role is not None:
                open_session(t, name, session_hash, lifetime_s, how="provider", factor="provider" * who.verified)
        self._credentials.report_ended(ended)
        if who.role is None:
            raise NotAuthenticated(Why.NO_GROUP(user=who.name[:MOST_CHARS]))

    def set_role(self, name: str, role: Role, *, by: str) -> None:
        """Change an account's role, effective from its next request.

        Raises NotFound; Conflict if no admin would be left.
        """
        with self._db.write() as t:
            _change(t, name, role=role)
            _keep_an_admin(t)
            t.append("audit", action="account changed", account=name, role=role)
            note(t, "user changed", name, by=by, role=role)

    def set_password(self, name: str, password_phc: str, *, by: str, session: str = "") -> None:
        """Replace a password and end the account's sessions and one-time links. Raises NotFound.

        session: `CredentialView.id` of the session to keep. API tokens also remain.
        """
        with self._db.write() as t:
            _change(t, name, password=password_phc)
            ended = end(t, credential.c.account == name, credential.c.kind != "api", ~named(session))
            note(t, "password changed", name, by=by)
        self._credentials.report_ended(ended)

    def remove(self, name: str, *, by: str) -> None:
        """Remove an account with all of its sessions and tokens. Raises NotFound; Conflict for the last admin."""
        with self._db.write() as t:
            ended = end(t, credential.c.account == name)
            t.execute(delete(second_factor).where(second_factor.c.account == name))
            if not t.execute(delete(account).where(account.c.name == name)).rowcount:
                raise NotFound(Why.NO_USER(user=name))
            _keep_an_admin(t)
            t.append("audit", action="account removed", account=name)
            note(t, "user removed", name, by=by)
        self._credentials.report_ended(ended)

    def password(self, name: str) -> str | None:
        """The Argon2id PHC string to check a password against; None if there is no such account or password."""
        with self._db.read() as c:
            return c.scalar(select(account.c.password).where(account.c.name == name))

    def role(self, name: str) -> Role | None:
        with self._db.read() as c:
            return c.scalar(select(account.c.role).where(account.c.name == name))

    def has_admin(self) -> bool:
        with self._db.read() as c:
            return c.scalar(select(account.c.name).where(account.c.role == "admin").limit(1)) is not None


def _insert(t: Transaction, name: str, role: Role, by: str, password: str | None = None, **identity: str) -> None:
    values = {"name": name, "id": secrets.token_hex(8), "role": role, "password": password, **identity}
    t.execute(insert(account).values(**values, created_at=t.now))
    t.append("audit", action="account added", account=name, role=role)
    note(t, "user added", name, by=by, role=role, **({"identity": " ".join(identity.values())} if identity else {}))


def _free_name(t: Transaction, wanted: str) -> str:
    """A valid name like this one, with a number if an account, a client or Murmur itself has it."""
    printable = "".join(filter(str.isprintable, normalized(wanted)))
    stem = re.sub(r"[/\\]", "-", printable)[: MOST_CHARS - 8].strip(". ") or "user"
    taken = RESERVED | {name.casefold() for name in t.execute(select(account.c.name)).scalars()}
    names = (stem if n == 1 else f"{stem} ({n})" for n in count(1))
    return next(name for name in names if name.casefold() not in taken and not _is_clients(t, name.casefold()))


def _change(t: Transaction, name: str, **values: str) -> None:
    require_local(t, name)
    if not t.execute(update(account).where(account.c.name == name).values(**values)).rowcount:
        raise NotFound(Why.NO_USER(user=name))


def _is_clients(t: Transaction, name: str) -> bool:
    """Whether a client has this name, or may enroll with it."""
    invited = select(invitation.c.name).where(invitation.c.name == name, invitation.c.expires_at > t.now)
    return bool(t.scalar(select(client.c.id).where(client.c.id == name)) or t.scalar(invited))


def _keep_an_admin(t: Transaction) -> None:
    if t.scalar(select(func.count()).select_from(account).where(account.c.role == "admin")) == 0:
        raise Conflict(Why.LAST_ADMIN())
