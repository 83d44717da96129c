"""Sessions, one-time links and API tokens. Only hashes of the secrets are stored.

The operator of the coordinator's machine has no account: if a method takes an account's name, None means the operator.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Any, Literal

from sqlalchemy import ColumnElement, Connection, RowMapping, and_, delete, func, insert, select, update

from murmur.protocol.errors import Conflict, NotFound, Unavailable
from murmur.protocol.reasons import Why
from murmur.protocol.views.account_names import OPERATOR
from murmur.protocol.views.accounts import CredentialView, SignInPolicy
from murmur.protocol.views.roles import Account, Owner, Role, lesser_role

from ..sql.database import Database, Transaction
from ..sql.times import utc
from ..tables import account, credential, second_factor, sign_in_policy
from .audit import append_audit_entry

Kind = Literal["session", "link", "api", "pending"]
ID_DIGITS = 16  # of a token's hash as its id; 64 bits identify it but can't be used to sign in
USE_INTERVAL_S = 60.0  # interval for updating when a token was last used
DAY_S = 86_400.0
PENDING_S = 30 * 60.0  # to enter a code; enough to install an app first
MACHINE_TOKEN = "operator.json"  # label of the token for commands on the coordinator's machine; it has no maximum age
OF_MACHINE = and_(credential.c.account.is_(None), credential.c.name == MACHINE_TOKEN, credential.c.parent.is_(None))
USABLE = credential.c.kind.in_(("session", "api"))  # links and pending sign-ins authorize no requests

# Credentials with their account's role and id; both are null for the operator.
_WITH_ACCOUNT = select(credential, account.c.role.label("account_role"), account.c.id.label("account_id")).join(
    account, account.c.name == credential.c.account, isouter=True
)


class Credentials:
    """The sessions, one-time links and API tokens of all accounts.

    Attributes:
        on_end: Called after the commit with the hashes of the credentials that this process has ended.
    """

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
        """Create a one-time sign-in link or an API token, and delete all expired credentials.

        Args:
            name: The account, or None for the operator of the coordinator's machine.
            kind: What to create. An account's new link ends its earlier ones.
            token_hash: The SHA-256 of the secret.
            lifetime_s: How long it is valid.
            label: The purpose of an API token.
            role: The rights of an API token, if they are less than the account's.
            by: Who creates it, for the audit log. The default is the account for a token, and the operator for a link.
            parent: The id of the API token that creates it, and with which it ends.
            creator: The id of the session or token that asks for it; empty for commands on the coordinator's machine.
                A new API token counts as having passed a second factor if its creator has.

        Raises:
            NotFound: The account or the parent does not exist.
            Conflict: The sign-in policy forbids the credential, or a link is for an account of the OpenID provider.
        """
        with self._db.write() as transaction:
            account_role = _account_role(transaction, name)
            ended = delete_credentials(transaction, credential.c.expires_at < transaction.now)
            expires_at = _expiry(transaction, lifetime_s, parent)

            # Without a creator, access to the machine counts as the operator's second factor.
            verified = _has_passed_factor(transaction, creator) if creator else name is None

            if kind == "api":
                is_machine_token = (name, label) == (None, MACHINE_TOKEN)
                if is_machine_token and creator:
                    raise Conflict(f"the name {MACHINE_TOKEN} is reserved for the coordinator's own token")
                checked_lifetime_s = 0 if is_machine_token else lifetime_s  # that token has no maximum age
                _check_token_policy(transaction, name, verified, checked_lifetime_s)
            elif name is not None:  # a link for an account
                require_local(transaction, name)
                ended += delete_credentials(transaction, credential.c.account == name, credential.c.kind == "link")
                append_audit_entry(transaction, "sign-in link created", name, by=by or OPERATOR)
            elif policy_of(transaction).second_factor:  # a link for the operator, who has no authenticator app
                raise Conflict(Why.LINK_LACKS_FACTOR())

            new_credential = insert(credential).values(
                token_hash=token_hash,
                kind=kind,
                account=name,
                created_at=transaction.now,
                name=label,
                verified=verified and kind == "api",
                role=role,
                expires_at=expires_at,
                parent=parent or None,
            )
            transaction.execute(new_credential)

            holder = name or OPERATOR
            acts_as = lesser_role(account_role, role)
            if kind == "api":
                # An event of the kind "audit" goes to the event log, which is separate from the audit log.
                transaction.append_event("audit", action="API token made", account=holder)
                details = {"account": holder, "role": acts_as, "until": f"{utc(expires_at):%Y-%m-%d}", "name": label}
                append_audit_entry(transaction, "token made", token_hash[:ID_DIGITS], by=by or holder, **details)

        self.report_ended(ended)
        return CredentialView(
            id=token_hash[:ID_DIGITS],
            kind="api" if kind == "api" else "session",  # a link is reported as a session
            account=holder,
            name=label,
            role=acts_as,
            created_at=utc(transaction.now),
            expires_at=utc(expires_at),
        )

    def sign_in(self, name: str, token_hash: str, *, lifetime_s: float) -> None:
        """Open a session after a correct password."""
        with self._db.write() as transaction:
            if transaction.scalar(select(account.c.name).where(account.c.name == name)) is None:
                raise NotFound(Why.NO_USER(user=name))
            open_session(transaction, name, token_hash, lifetime_s)

    def holder(self, kind: Kind, token_hash: str) -> Account | None:
        """Return the account and rights of a token, and record its use; None if it is unknown or expired."""
        now = self._db.clock()
        is_valid = (credential.c.token_hash == token_hash, credential.c.kind == kind, credential.c.expires_at > now)
        with self._db.read() as connection:
            row = connection.execute(_WITH_ACCOUNT.where(*is_valid)).mappings().first()
        if row is None:
            return None
        if kind in ("session", "api"):
            self._note_use([row], now)
        owner = _owner_of(row)
        return Account(id=owner.id, name=owner.name, role=_effective_role(row), credential=token_hash[:ID_DIGITS])

    def owner(self, id: str) -> Owner:
        """Return the owner of a session or token. Raises NotFound."""
        with self._db.read() as connection:
            row = connection.execute(_WITH_ACCOUNT.where(has_id(id), USABLE)).mappings().first()
        if row is None:
            raise NotFound(Why.NO_CREDENTIAL())
        return _owner_of(row)

    def is_machine_token(self, id: str) -> bool:
        """Return whether this `CredentialView.id` is that of the token in `operator.json`."""
        with self._db.read() as connection:
            return connection.scalar(select(credential.c.kind).where(has_id(id), OF_MACHINE)) == "api"

    def valid(self, hashes: Collection[str]) -> set[str]:
        """Return those of these sessions and tokens that are valid, and record their use."""
        now = self._db.clock()
        with self._db.read() as connection:
            is_valid = (credential.c.token_hash.in_(hashes), credential.c.expires_at > now)
            rows = connection.execute(select(credential).where(*is_valid)).mappings().all()
        self._note_use(rows, now)
        return {row["token_hash"] for row in rows}

    def credentials(self, name: str | None = None, *, made_by: str = "") -> list[CredentialView]:
        """Return the valid sessions and API tokens, most recently used first.

        Args:
            name: The account whose credentials to return. Here, None means all accounts and the operator.
            made_by: The id of an API token. If given, return only that token and those that it created, directly or
                indirectly.
        """
        query = _WITH_ACCOUNT.where(USABLE, credential.c.expires_at > self._db.clock())
        if name is not None:
            query = query.where(credential.c.account == name)
        if made_by:
            query = query.where(credential.c.token_hash.in_(_with_descendants(has_id(made_by))))
        with self._db.read() as connection:
            rows = connection.execute(query).mappings().all()

        views = [
            CredentialView(
                id=row["token_hash"][:ID_DIGITS],
                kind=row["kind"],
                account=row["account"] or OPERATOR,
                name=row["name"],
                role=_effective_role(row),
                created_at=utc(row["created_at"]),
                expires_at=utc(row["expires_at"]),
                used_at=utc(row["used_at"]),
            )
            for row in rows
        ]
        return sorted(views, key=lambda view: view.used_at or view.created_at, reverse=True)

    def withdraw(self, id: str, *, by: str) -> None:
        """Revoke a token, with those that it created, or end a session, by its `CredentialView.id`. Raises NotFound."""
        with self._db.write() as transaction:
            ended = revoke_credentials(transaction, by, has_id(id), USABLE)
            if not ended:
                raise NotFound(Why.NO_CREDENTIAL())
        self.report_ended(ended)

    def withdraw_tokens(self, name: str, *, by: str) -> int:
        """Revoke all API tokens of an account, and return their number."""
        with self._db.write() as transaction:
            ended = revoke_credentials(transaction, by, credential.c.account == name, credential.c.kind == "api")
        self.report_ended(ended)
        return len(ended)

    def redeem(self, link_hash: str, session_hash: str, *, lifetime_s: float, only_operator: bool = False) -> bool:
        """Exchange a one-time link for a session, which is pending if the account needs a second factor.

        Returns:
            False if the link is unknown, used or expired, or if it is an account's although `only_operator` is set.
        """
        with self._db.write() as transaction:
            is_valid_link = (
                credential.c.token_hash == link_hash,
                credential.c.kind == "link",
                credential.c.expires_at > transaction.now,
            )
            link = transaction.execute(select(credential.c.account).where(*is_valid_link)).first()
            if link is None or (only_operator and link.account is not None):
                return False

            delete_credentials(transaction, credential.c.token_hash == link_hash)
            transaction.append_event("audit", action="logged in by link", account=link.account or OPERATOR)
            open_session(transaction, link.account, session_hash, lifetime_s, how="one-time link")
            return True

    def end(self, token_hash: str) -> None:
        """End a session, link or token, with the tokens that it created."""
        with self._db.write() as transaction:
            ended = delete_credentials(transaction, credential.c.token_hash == token_hash)
        self.report_ended(ended)

    def replace(self, old_hash: str, new_hash: str) -> None:
        """End a token; its successor takes over the tokens that it created."""
        with self._db.write() as transaction:
            children = update(credential).where(credential.c.parent == old_hash[:ID_DIGITS])
            transaction.execute(children.values(parent=new_hash[:ID_DIGITS]))
            ended = delete_credentials(transaction, credential.c.token_hash == old_hash)
        self.report_ended(ended)

    def report_ended(self, ended: Sequence[str]) -> None:
        """Report the credentials that a committed transaction has ended."""
        if ended:
            self.on_end(ended)

    def _note_use(self, rows: Sequence[RowMapping], now: float) -> None:
        """Set `used_at` of those credentials where it is more than `USE_INTERVAL_S` old."""
        stale = [row["token_hash"] for row in rows if row["used_at"] is None or now - row["used_at"] > USE_INTERVAL_S]
        if stale:
            # Reading must work even if writing fails.
            with suppress(Unavailable), self._db.write(durable=False) as transaction:
                transaction.execute(update(credential).where(credential.c.token_hash.in_(stale)).values(used_at=now))


def has_id(id: str) -> ColumnElement[bool]:
    """Return the condition for the credential with this `CredentialView.id`."""
    return func.substr(credential.c.token_hash, 1, ID_DIGITS) == id


def open_session(
    transaction: Transaction, name: str | None, token_hash: str, lifetime_s: float, *, how: str = "", factor: str = ""
) -> None:
    """Store the session of a user who has signed in, and log the sign-in. Every way of signing in ends here.

    If the account needs a second factor and has passed none, the session is pending instead: it lasts `PENDING_S`,
    allows only the second step, and is not logged yet.

    Args:
        transaction: The transaction of the sign-in.
        name: The account, or None for the operator.
        token_hash: The SHA-256 of the session's secret.
        lifetime_s: How long a complete session lasts.
        how: The way of signing in, for the audit log; empty for a password.
        factor: The second factor that the user has passed, if any.
    """
    pending = not factor and _needs_factor(transaction, name)
    new_session = insert(credential).values(
        token_hash=token_hash,
        kind="pending" if pending else "session",
        account=name,
        created_at=transaction.now,
        name=how if pending else "",  # stored until the sign-in is complete and is logged
        expires_at=transaction.now + (PENDING_S if pending else lifetime_s),
        verified=bool(factor),
    )
    transaction.execute(new_session)

    if not pending:
        details = {key: value for key, value in (("how", how), ("factor", factor)) if value}
        append_audit_entry(transaction, "signed in", name or OPERATOR, by=name or OPERATOR, **details)


def policy_of(connection: Connection | Transaction) -> SignInPolicy:
    """Return the sign-in policy, which has its defaults until an admin sets it."""
    row = connection.execute(select(sign_in_policy)).mappings().first()
    return SignInPolicy.model_validate(dict(row or {}))


def require_local(transaction: Transaction, name: str) -> None:
    """Raise Conflict for an account of the provider. A password or link would outlast its removal there."""
    if transaction.scalar(select(account.c.issuer).where(account.c.name == name)):
        raise Conflict(Why.PROVIDER_ACCOUNT(user=name))


def _account_role(transaction: Transaction, name: str | None) -> Role:
    """Return an account's role; the operator is an admin. Raises NotFound."""
    role = "admin" if name is None else transaction.scalar(select(account.c.role).where(account.c.name == name))
    if role is None:
        raise NotFound(f"no account named {name!r}")
    return role


def _expiry(transaction: Transaction, lifetime_s: float, parent: str) -> float:
    """Return when a new credential expires: no later than its parent token. Raises NotFound if that has ended."""
    expires_at = transaction.now + lifetime_s
    if not parent:
        return expires_at
    parent_expires_at = transaction.scalar(select(credential.c.expires_at).where(has_id(parent)))
    if parent_expires_at is None:
        raise NotFound(Why.NO_CREDENTIAL())
    return min(expires_at, parent_expires_at)


def _has_passed_factor(transaction: Transaction, id: str) -> bool:
    return bool(transaction.scalar(select(credential.c.verified).where(has_id(id))))


def _needs_factor(transaction: Transaction, name: str | None) -> bool:
    """Return whether an account has set up a second factor, or the policy requires one."""
    has_factor = transaction.scalar(select(second_factor.c.account).where(second_factor.c.account == name)) is not None
    return has_factor or policy_of(transaction).second_factor


def _check_token_policy(transaction: Transaction, name: str | None, verified: bool, lifetime_s: float) -> None:
    """Raise Conflict if a new API token lacks a required second factor or would exceed the policy's maximum age."""
    if not verified and _needs_factor(transaction, name):
        raise Conflict(Why.TOKEN_LACKS_FACTOR(user=name or OPERATOR))
    max_days = policy_of(transaction).token_days
    if max_days and lifetime_s > max_days * DAY_S:
        raise Conflict(Why.TOKEN_TOO_LONG(days=max_days))


def _owner_of(row: RowMapping) -> Owner:
    return Owner(OPERATOR, OPERATOR) if row["account"] is None else Owner(row["account_id"], row["account"])


def _effective_role(row: RowMapping) -> Role:
    """Return the lower of the account's role and the credential's own, if it has one."""
    account_role = "admin" if row["account"] is None else row["account_role"]
    return lesser_role(account_role, row["role"])


def _with_descendants(*conditions: ColumnElement[bool]) -> Any:
    """Return a query for the hashes of matching credentials and of all tokens that descend from them."""
    family = select(credential.c.token_hash).where(*conditions).cte("family", recursive=True)
    is_child = credential.c.parent == func.substr(family.c.token_hash, 1, ID_DIGITS)
    children = select(credential.c.token_hash).join(family, is_child)
    return select(family.union(children).c.token_hash)


def delete_credentials(transaction: Transaction, *conditions: ColumnElement[bool]) -> list[str]:
    """Delete matching credentials with the tokens that they created, and return their hashes."""
    in_family = credential.c.token_hash.in_(_with_descendants(*conditions))
    deletion = delete(credential).where(in_family).returning(credential.c.token_hash)
    return list(transaction.execute(deletion).scalars())


def revoke_credentials(transaction: Transaction, by: str, *conditions: ColumnElement[bool]) -> list[str]:
    """Do the same as `delete_credentials`, and add an entry to the audit log for each credential."""
    family = select(credential).where(credential.c.token_hash.in_(_with_descendants(*conditions)))
    rows = transaction.execute(family.order_by(credential.c.token_hash)).mappings().all()
    for row in rows:
        action = "token taken back" if row["kind"] == "api" else "session ended"
        details = {"account": row["account"] or OPERATOR, "name": row["name"]}
        append_audit_entry(transaction, action, row["token_hash"][:ID_DIGITS], by=by, **details)
    return delete_credentials(transaction, *conditions)
