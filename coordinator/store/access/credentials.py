"""Sessions, one-time links and API tokens. Only hashes of the secrets are stored.

The operator of the coordinator's machine has no account: if a method takes an account's name, None means the operator.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Any, Literal

from sqlalchemy import ColumnElement, Connection, RowMapping, and_, delete, func, insert, select, update

from murmur.protocol.errors import Conflict, NotFound, Unavailable
from murmur.protocol.reasons import Why
from murmur.protocol.views.account_names import OPERATOR
from murmur.protocol.views.accounts import CredentialView, SignInPolicy
from murmur.protocol.views.roles import Account, Owner, Role, least

from ..sql.database import Database, Transaction
from ..sql.times import utc
from ..tables import account, credential, second_factor, sign_in_policy
from .audit import note

Kind = Literal["session", "link", "api", "pending"]
ID_DIGITS = 16  # of a token's hash as its id; 64 bits identify it but can't be used to sign in
USED_S = 60.0  # interval for updating when a token was last used
DAY_S = 86_400.0
PENDING_S = 30 * 60.0  # to enter a code; enough to install an app first
MACHINE_TOKEN = "operator.json"  # label of the token for commands on the coordinator's machine; it has no maximum age
OF_MACHINE = and_(credential.c.account.is_(None), credential.c.name == MACHINE_TOKEN, credential.c.parent.is_(None))
USABLE = credential.c.kind.in_(("session", "api"))

_HELD = select(credential, account.c.role.label("own"), account.c.id.label("account_id")).join(
    account, account.c.name == credential.c.account, isouter=True
)


class Credentials:
    """`on_end` is called after the commit with the hashes of credentials that this process has ended."""

    def __init__(self, db: Database) -> None:
        self._db = db
        self.on_end: Callable[[Sequence[str]], None] = lambda hashes: None

    def grant(
        self,
        name: str | None,
        kind: Literal["link", "api"],
        token_hash: str,
        *,
        lifetime_s: float,
        label: str = "",
        role: Role | None = None,
        by: str = "",
        parent: str = "",
        creator: str = "",
    ) -> CredentialView:
        """Create a link or API token; raises NotFound for an unknown account, and Conflict if it may not have one.

        label, role: an API token's purpose, and its rights if less than the account's. by: its creator, for the audit
        log; by default the account itself. parent: id of the API token that creates it, and with which it ends. A new
        one-time link ends the account's earlier ones. creator: id of the session or token that asks for it; empty for
        commands on the coordinator's machine.
        """
        ended = list[str]()
        with self._db.write() as t:
            own = "admin" if name is None else t.scalar(select(account.c.role).where(account.c.name == name))
            if own is None:
                raise NotFound(f"no account named {name!r}")
            ended += end(t, credential.c.expires_at < t.now)
            expires_at = t.now + lifetime_s
            if parent:
                until = t.scalar(select(credential.c.expires_at).where(named(parent)))
                if until is None:
                    raise NotFound(Why.NO_CREDENTIAL())
                expires_at = min(expires_at, until)
            verified = bool(t.scalar(select(credential.c.verified).where(named(creator)))) if creator else name is None
            if kind == "api":
                of_machine = (name, label, creator) == (None, MACHINE_TOKEN, "")
                _check_token(t, name, verified, 0 if of_machine else lifetime_s)
            elif name is not None:
                require_local(t, name)
                ended += end(t, credential.c.account == name, credential.c.kind == "link")
                note(t, "sign-in link created", name, by=by or OPERATOR)
            elif policy_of(t).second_factor:
                raise Conflict(Why.LINK_LACKS_FACTOR())
            row = {"token_hash": token_hash, "kind": kind, "account": name, "created_at": t.now, "name": label}
            row |= {"verified": verified and kind == "api"}
            t.execute(insert(credential).values(**row, role=role, expires_at=expires_at, parent=parent or None))
            holder = name or OPERATOR
            acts_as = least(own, role)
            if kind == "api":
                t.append("audit", action="API token made", account=holder)
                details = {"account": holder, "role": acts_as, "until": f"{utc(expires_at):%Y-%m-%d}", "name": label}
                note(t, "token made", token_hash[:ID_DIGITS], by=by or holder, **details)
        self.report_ended(ended)
        return CredentialView(
            id=token_hash[:ID_DIGITS],
            kind="api" if kind == "api" else "session",
            account=holder,
            name=label,
            role=acts_as,
            created_at=utc(t.now),
            expires_at=utc(expires_at),
        )

    def sign_in(self, name: str, token_hash: str, *, lifetime_s: float) -> None:
        """Open a session after a correct password."""
        with self._db.write() as t:
            if t.scalar(select(account.c.name).where(account.c.name == name)) is None:
                raise NotFound(Why.NO_USER(user=name))
            open_session(t, name, token_hash, lifetime_s)

    def holder(self, kind: Kind, token_hash: str) -> Account | None:
        """The account and rights of a token; None if it is unknown or expired. Records its use."""
        now = self._db.clock()
        fits = (credential.c.token_hash == token_hash, credential.c.kind == kind, credential.c.expires_at > now)
        with self._db.read() as c:
            row = c.execute(_HELD.where(*fits)).mappings().first()
        if row is None:
            return None
        if kind in ("session", "api"):
            self._note_use([row], now)
        owner = _owner(row)
        return Account(id=owner.id, name=owner.name, role=_role(row), credential=token_hash[:ID_DIGITS])

    def owner(self, id: str) -> Owner:
        """The owner of a session or token. Raises NotFound."""
        with self._db.read() as c:
            row = c.execute(_HELD.where(named(id), USABLE)).mappings().first()
        if row is None:
            raise NotFound(Why.NO_CREDENTIAL())
        return _owner(row)

    def valid(self, hashes: Collection[str]) -> set[str]:
        """Those of these sessions and tokens that are valid; records their use."""
        now = self._db.clock()
        with self._db.read() as c:
            fits = (credential.c.token_hash.in_(hashes), credential.c.expires_at > now)
            rows = c.execute(select(credential).where(*fits)).mappings().all()
        self._note_use(rows, now)
        return {row["token_hash"] for row in rows}

    def credentials(self, name: str | None = None, *, made_by: str = "") -> list[CredentialView]:
        """Valid sessions and API tokens of one account or of all, most recently used first.

        made_by: id of an API token; only return it and those that it created, directly or indirectly.
        """
        query = _HELD.where(USABLE, credential.c.expires_at > self._db.clock())
        if name is not None:
            query = query.where(credential.c.account == name)
        if made_by:
            query = query.where(credential.c.token_hash.in_(_family(named(made_by))))
        with self._db.read() as c:
            rows = c.execute(query).mappings().all()
        found = [
            CredentialView(
                id=r["token_hash"][:ID_DIGITS],
                kind=r["kind"],
                account=r["account"] or OPERATOR,
                name=r["name"],
                role=_role(r),
                created_at=utc(r["created_at"]),
                expires_at=utc(r["expires_at"]),
                used_at=utc(r["used_at"]),
            )
            for r in rows
        ]
        return sorted(found, key=lambda v: v.used_at or v.created_at, reverse=True)

    def withdraw(self, id: str, *, by: str) -> None:
        """Revoke a token, with those that it created, or end a session, by its `CredentialView.id`. Raises NotFound."""
        with self._db.write() as t:
            if not (ended := withdraw(t, by, named(id), USABLE)):
                raise NotFound(Why.NO_CREDENTIAL())
        self.report_ended(ended)

    def withdraw_tokens(self, name: str, *, by: str) -> int:
        """Revoke all API tokens of an account; returns their number."""
        with self._db.write() as t:
            ended = withdraw(t, by, credential.c.account == name, credential.c.kind == "api")
        self.report_ended(ended)
        return len(ended)

    def redeem(self, link_hash: str, session_hash: str, *, lifetime_s: float, only_operator: bool = False) -> bool:
        """Exchange a one-time link for a session; False if the link is unknown, used or expired."""
        with self._db.write() as t:
            fits = (credential.c.token_hash == link_hash, credential.c.kind == "link", credential.c.expires_at > t.now)
            row = t.execute(select(credential.c.account).where(*fits)).first()
            if row is None or (only_operator and row.account is not None):
                return False
            end(t, credential.c.token_hash == link_hash)
            t.append("audit", action="logged in by link", account=row.account or OPERATOR)
            open_session(t, row.account, session_hash, lifetime_s, how="one-time link")
            return True

    def end(self, token_hash: str) -> None:
        """End a session, link or token, with the tokens that it created."""
        with self._db.write() as t:
            ended = end(t, credential.c.token_hash == token_hash)
        self.report_ended(ended)

    def replace(self, old_hash: str, new_hash: str) -> None:
        """End a token; its successor takes over the tokens that it created."""
        with self._db.write() as t:
            children = update(credential).where(credential.c.parent == old_hash[:ID_DIGITS])
            t.execute(children.values(parent=new_hash[:ID_DIGITS]))
            ended = end(t, credential.c.token_hash == old_hash)
        self.report_ended(ended)

    def report_ended(self, ended: Sequence[str]) -> None:
        """Report the credentials that a committed transaction has ended."""
        if ended:
            self.on_end(ended)

    def _note_use(self, rows: Sequence[RowMapping], now: float) -> None:
        stale = [r["token_hash"] for r in rows if r["used_at"] is None or now - r["used_at"] > USED_S]
        if stale:
            with suppress(Unavailable), self._db.write(durable=False) as t:  # reading must work even if writing fails
                t.execute(update(credential).where(credential.c.token_hash.in_(stale)).values(used_at=now))


def named(id: str) -> ColumnElement[bool]:
    """Condition for a credential with this `CredentialView.id`."""
    return func.substr(credential.c.token_hash, 1, ID_DIGITS) == id


def open_session(
    t: Transaction, name: str | None, token_hash: str, lifetime_s: float, *, how: str = "", factor: str = ""
) -> None:
    """Every sign-in ends here. Without a `factor`, the session is pending if the account needs one."""
    pending = not factor and _needs_factor(t, name)
    kind, expires_at = ("pending", t.now + PENDING_S) if pending else ("session", t.now + lifetime_s)
    row = {"token_hash": token_hash, "kind": kind, "account": name, "created_at": t.now, "name": how if pending else ""}
    t.execute(insert(credential).values(**row, expires_at=expires_at, verified=bool(factor)))
    if not pending:
        details = {key: value for key, value in (("how", how), ("factor", factor)) if value}
        note(t, "signed in", name or OPERATOR, by=name or OPERATOR, **details)


def policy_of(c: Connection | Transaction) -> SignInPolicy:
    return SignInPolicy.model_validate(dict(c.execute(select(sign_in_policy)).mappings().first() or {}))


def require_local(t: Transaction, name: str) -> None:
    """Raise Conflict for an account of the provider. A password or link would outlast its removal there."""
    if t.scalar(select(account.c.issuer).where(account.c.name == name)):
        raise Conflict(Why.PROVIDER_ACCOUNT(user=name))


def _needs_factor(t: Transaction, name: str | None) -> bool:
    has_one = t.scalar(select(second_factor.c.account).where(second_factor.c.account == name)) is not None
    return has_one or policy_of(t).second_factor


def _check_token(t: Transaction, name: str | None, verified: bool, lifetime_s: float) -> None:
    if not verified and _needs_factor(t, name):
        raise Conflict(Why.TOKEN_LACKS_FACTOR(user=name or OPERATOR))
    if (days := policy_of(t).token_days) and lifetime_s > days * DAY_S:
        raise Conflict(Why.TOKEN_TOO_LONG(days=days))


def _owner(row: RowMapping) -> Owner:
    return Owner(OPERATOR, OPERATOR) if row["account"] is None else Owner(row["account_id"], row["account"])


def _role(row: RowMapping) -> Role:
    return least("admin" if row["account"] is None else row["own"], row["role"])


def _family(*fits: ColumnElement[bool]) -> Any:
    """Hashes of matching credentials and of all tokens that they created, directly or indirectly."""
    found = select(credential.c.token_hash).where(*fits).cte("family", recursive=True)
    made = credential.c.parent == func.substr(found.c.token_hash, 1, ID_DIGITS)
    return select(found.union(select(credential.c.token_hash).join(found, made)).c.token_hash)


def end(t: Transaction, *fits: ColumnElement[bool]) -> list[str]:
    """Delete matching credentials with the tokens that they created; returns their hashes."""
    found = credential.c.token_hash.in_(_family(*fits))
    return list(t.execute(delete(credential).where(found).returning(credential.c.token_hash)).scalars())


def withdraw(t: Transaction, by: str, *fits: ColumnElement[bool]) -> list[str]:
    """Like `end`, with an entry in the audit log for each."""
    family = select(credential).where(credential.c.token_hash.in_(_family(*fits)))
    rows = t.execute(family.order_by(credential.c.token_hash)).mappings().all()
    for row in rows:
        action = "token taken back" if row["kind"] == "api" else "session ended"
        details = {"account": row["account"] or OPERATOR, "name": row["name"]}
        note(t, action, row["token_hash"][:ID_DIGITS], by=by, **details)
    return end(t, *fits)
