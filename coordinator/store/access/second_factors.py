"""Authenticator apps and recovery codes of accounts, the limit on guesses, and the policy that requires them."""

import math
from collections.abc import Callable, Sequence

from sqlalchemy import delete, insert, select, update

from murmur.protocol.errors import Conflict, NotAuthenticated, NotFound, TooManyTries
from murmur.protocol.reasons import Why
from murmur.protocol.views.accounts import SignInPolicy

from ..sql.database import Database, Transaction
from ..tables import account, credential, second_factor, sign_in_policy
from .audit import append_audit_entry
from .credentials import (
    DAY_S,
    OF_MACHINE,
    USABLE,
    Credentials,
    delete_credentials,
    has_id,
    open_session,
    policy_of,
    revoke_credentials,
)
from .vault import Vault

# After five wrong codes in a row, each further one doubles the wait, up to a day. That allows about 380 guesses a
# year, each with a chance of 3 in a million.
FREE_TRIES = 5
WAIT_S = 60.0


class SecondFactors:
    """The accounts' second factors and the sign-in policy."""

    def __init__(self, db: Database, credentials: Credentials, vault: Vault) -> None:
        self._db = db
        self._credentials = credentials
        self._vault = vault

    def has(self, name: str) -> bool:
        with self._db.read() as connection:
            return connection.scalar(select(second_factor.c.account).where(second_factor.c.account == name)) is not None

    def unreadable(self) -> list[str]:
        """Return the accounts whose authenticator app was stored with a key that this coordinator lacks."""
        with self._db.read() as connection:
            rows = connection.execute(select(second_factor.c.account, second_factor.c.secret)).all()
        return sorted(name for name, secret in rows if not self._vault.can_decrypt(secret))

    def add(self, name: str, secret: str, step: int, recovery_hashes: Sequence[str], *, session: str) -> None:
        """Set up an account's authenticator app, and revoke its other sessions and API tokens without a second factor.

        Args:
            name: The account.
            secret: The app's secret, which is stored encrypted if the coordinator has a key.
            step: The time step of the code that confirmed the setup.
            recovery_hashes: The SHA-256 of each recovery code.
            session: The `CredentialView.id` of the session or pending sign-in that asks.

        Raises:
            NotAuthenticated: The session has ended or is another account's.
            Conflict: The account already has a second factor.
        """
        with self._db.write() as transaction:
            session_account = transaction.scalar(select(credential.c.account).where(has_id(session)))
            if session_account != name:
                raise NotAuthenticated()
            if transaction.scalar(select(second_factor.c.account).where(second_factor.c.account == name)):
                raise Conflict(Why.HAS_SECOND_FACTOR())

            values = {"secret": self._vault.encrypt(secret), "step": step, "recovery": list(recovery_hashes)}
            transaction.execute(insert(second_factor).values(account=name, **values, failures=0, retry_at=0))
            append_audit_entry(transaction, "second factor added", name, by=name)

            others_without_factor = (credential.c.account == name, USABLE, ~credential.c.verified, ~has_id(session))
            ended = revoke_credentials(transaction, name, *others_without_factor)
        self._credentials.report_ended(ended)

    def use(self, name: str, code_hash: str, step_of: Callable[[str], int | None], address: str) -> str | None:
        """Check a recovery code or a code of the authenticator app, and use it up.

        After `FREE_TRIES` wrong codes in a row, the account has to wait, twice as long after each further one.

        Args:
            name: The account.
            code_hash: The hash of the entered code, which is compared with the recovery codes.
            step_of: Returns the time step at which an app's secret gives the entered code, or None.
            address: Where the request came from, for the audit log.

        Returns:
            The kind of code, for the audit log. None if it is wrong or was used, or the account has no second factor.

        Raises:
            TooManyTries: The account has to wait. Recovery codes are exempt: they can't be guessed, and they let the
                owner in while someone else is guessing.
        """
        with self._db.write() as transaction:
            row = transaction.execute(select(second_factor).where(second_factor.c.account == name)).first()
            if row is None:
                return None
            update_factor = update(second_factor).where(second_factor.c.account == name)

            if code_hash in row.recovery:
                unused_codes = [other for other in row.recovery if other != code_hash]
                transaction.execute(update_factor.values(recovery=unused_codes, failures=0, retry_at=0))
                append_audit_entry(transaction, "recovery code used", name, by=name, left=f"{len(unused_codes)}")
                return "recovery code"

            remaining_wait_s = math.ceil(row.retry_at - transaction.now)
            if remaining_wait_s > 0:
                raise TooManyTries(Why.TOO_MANY_CODES(s=remaining_wait_s), retry_after_s=remaining_wait_s)

            step = step_of(self._vault.decrypt(row.secret))
            if step is not None and step > row.step:  # otherwise an observed code could be used again
                transaction.execute(update_factor.values(step=step, failures=0))
                return "authenticator app"

            failures = row.failures + 1
            retry_at = transaction.now + _wait_after(failures) if failures >= FREE_TRIES else 0
            transaction.execute(update_factor.values(failures=failures, retry_at=retry_at))
            append_audit_entry(transaction, "wrong code", name, by="nobody", address=address, tries=f"{failures}")
            return None

    def complete(self, old_hash: str, new_hash: str, *, factor: str, lifetime_s: float) -> None:
        """Replace a pending sign-in or a session by one with a second factor. Raises NotAuthenticated if it ended."""
        with self._db.write() as transaction:
            row = transaction.execute(select(credential).where(credential.c.token_hash == old_hash)).first()
            if row is None:
                raise NotAuthenticated()
            ended = delete_credentials(transaction, credential.c.token_hash == old_hash)
            open_session(transaction, row.account, new_hash, lifetime_s, how=row.name, factor=factor)
        self._credentials.report_ended(ended)

    def remove(self, name: str, *, by: str, session: str = "") -> None:
        """Remove an account's second factor, and end its links and its sessions except `session`. Raises NotFound."""
        with self._db.write() as transaction:
            if not transaction.execute(delete(second_factor).where(second_factor.c.account == name)).rowcount:
                exists = transaction.scalar(select(account.c.name).where(account.c.name == name))
                raise NotFound(Why.NO_SECOND_FACTOR(user=name) if exists else Why.NO_USER(user=name))
            other_sign_ins = (credential.c.account == name, credential.c.kind != "api", ~has_id(session))
            ended = delete_credentials(transaction, *other_sign_ins)
            append_audit_entry(transaction, "second factor removed", name, by=by)
        self._credentials.report_ended(ended)

    def policy(self) -> SignInPolicy:
        with self._db.read() as connection:
            return policy_of(connection)

    def set_policy(self, policy: SignInPolicy, *, by: str, session: str = "") -> None:
        """Store the sign-in policy, and apply it to existing sessions and tokens.

        Args:
            policy: The new policy.
            by: The admin, for the audit log.
            session: The `CredentialView.id` of the admin's session, if any.

        Raises:
            Conflict: The policy requires a second factor that the admin's session lacks, and so would end it.
        """
        with self._db.write() as transaction:
            if policy.second_factor and session:
                session_has_factor = transaction.scalar(select(credential.c.verified).where(has_id(session)))
                if not session_has_factor:
                    raise Conflict(Why.OWN_SECOND_FACTOR_FIRST())

            transaction.execute(delete(sign_in_policy))
            transaction.execute(insert(sign_in_policy).values(id=1, **policy.model_dump()))
            required = "required" if policy.second_factor else "optional"
            days = f"{policy.token_days or 'unlimited'}"
            append_audit_entry(transaction, "sign-in policy changed", "sign-in", by=by, factor=required, days=days)

            ended = _enforce_policy(transaction, policy, by)
        self._credentials.report_ended(ended)


def _wait_after(failures: int) -> float:
    """Return the seconds to wait after `FREE_TRIES` or more wrong codes in a row."""
    doublings = min(failures - FREE_TRIES, 20)
    return min(WAIT_S * 2**doublings, DAY_S)


def _enforce_policy(transaction: Transaction, policy: SignInPolicy, by: str) -> list[str]:
    """Shorten and revoke the credentials that the policy would not grant, and return the hashes of revoked ones."""
    if policy.token_days:
        latest = credential.c.created_at + policy.token_days * DAY_S
        too_long = credential.c.kind == "api", credential.c.expires_at > latest, ~OF_MACHINE
        transaction.execute(update(credential).where(*too_long).values(expires_at=latest))

    if not policy.second_factor:
        return []
    # The operator can't enter a code.
    delete_credentials(transaction, credential.c.kind == "link", credential.c.account.is_(None))
    without_factor = (USABLE, ~credential.c.verified, credential.c.expires_at > transaction.now)
    return revoke_credentials(transaction, by, *without_factor)
