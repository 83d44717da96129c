"""Authenticator apps and recovery codes of accounts, the limit on guesses, and the policy that requires them."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from sqlalchemy import delete, insert, select, update

from murmur.protocol.errors import Conflict, NotAuthenticated, NotFound, TooManyTries
from murmur.protocol.reasons import Why
from murmur.protocol.views.accounts import SignInPolicy

from ..sql.database import Database, Transaction
from ..tables import account, credential, second_factor, sign_in_policy
from .audit import note
from .credentials import DAY_S, OF_MACHINE, USABLE, Credentials, end, named, open_session, policy_of, withdraw
from .vault import Vault

# After five wrong codes in a row, each further one doubles the wait, up to a day. That allows about 380 guesses a
# year, each with a chance of 3 in a million.
FREE_TRIES = 5
WAIT_S = 60.0


class SecondFactors:
    def __init__(self, db: Database, credentials: Credentials, vault: Vault) -> None:
        self._db = db
        self._credentials = credentials
        self._vault = vault

    def has(self, name: str) -> bool:
        with self._db.read() as c:
            return c.scalar(select(second_factor.c.account).where(second_factor.c.account == name)) is not None

    def unreadable(self) -> list[str]:
        """The accounts whose authenticator app was stored with a key that this coordinator lacks."""
        with self._db.read() as c:
            rows = c.execute(select(second_factor.c.account, second_factor.c.secret)).all()
        return sorted(name for name, secret in rows if not self._vault.can_decrypt(secret))

    def add(self, name: str, secret: str, step: int, recovery_hashes: Sequence[str], *, session: str) -> None:
        """Set up an account's app, and revoke its other sessions and its API tokens that had no second factor.

        step: of the code that confirmed it. session: `CredentialView.id` of the session or pending sign-in that asks.
        """
        with self._db.write() as t:
            if t.scalar(select(credential.c.account).where(named(session))) != name:
                raise NotAuthenticated()
            if t.scalar(select(second_factor.c.account).where(second_factor.c.account == name)):
                raise Conflict(Why.HAS_SECOND_FACTOR())
            values = {"secret": self._vault.encrypt(secret), "step": step, "recovery": list(recovery_hashes)}
            t.execute(insert(second_factor).values(account=name, **values, failures=0, retry_at=0))
            note(t, "second factor added", name, by=name)
            ended = withdraw(t, name, credential.c.account == name, USABLE, ~credential.c.verified, ~named(session))
        self._credentials.report_ended(ended)

    def use(self, name: str, code_hash: str, step_of: Callable[[str], int | None], address: str) -> str | None:
        """Use up a code; returns its kind for the audit log, or None if it is wrong or was used.

        step_of: the time step at which a secret gives the code, if any. Raises TooManyTries during a wait, except for
        recovery codes: they can't be guessed, and let the owner in while someone else is guessing.
        """
        with self._db.write() as t:
            row = t.execute(select(second_factor).where(second_factor.c.account == name)).first()
            if row is None:
                return None
            change = update(second_factor).where(second_factor.c.account == name)
            if code_hash in row.recovery:
                left = [other for other in row.recovery if other != code_hash]
                t.execute(change.values(recovery=left, failures=0, retry_at=0))
                note(t, "recovery code used", name, by=name, left=f"{len(left)}")
                return "recovery code"
            if (wait_s := math.ceil(row.retry_at - t.now)) > 0:
                raise TooManyTries(Why.TOO_MANY_CODES(s=wait_s), retry_after_s=wait_s)
            if (step := step_of(self._vault.decrypt(row.secret))) is not None and step > row.step:
                t.execute(change.values(step=step, failures=0))
                return "authenticator app"
            failures = row.failures + 1
            wait_s = min(WAIT_S * 2 ** min(failures - FREE_TRIES, 20), DAY_S) if failures >= FREE_TRIES else 0
            t.execute(change.values(failures=failures, retry_at=wait_s and t.now + wait_s))
            note(t, "wrong code", name, by="nobody", address=address, tries=f"{failures}")
            return None

    def complete(self, old_hash: str, new_hash: str, *, factor: str, lifetime_s: float) -> None:
        """Replace a pending sign-in or a session by one with a second factor. Raises NotAuthenticated if it ended."""
        with self._db.write() as t:
            row = t.execute(select(credential).where(credential.c.token_hash == old_hash)).first()
            if row is None:
                raise NotAuthenticated()
            ended = end(t, credential.c.token_hash == old_hash)
            open_session(t, row.account, new_hash, lifetime_s, how=row.name, factor=factor)
        self._credentials.report_ended(ended)

    def remove(self, name: str, *, by: str, session: str = "") -> None:
        """Remove an account's second factor, and end its links and its sessions except `session`. Raises NotFound."""
        with self._db.write() as t:
            if not t.execute(delete(second_factor).where(second_factor.c.account == name)).rowcount:
                known = t.scalar(select(account.c.name).where(account.c.name == name))
                raise NotFound(Why.NO_SECOND_FACTOR(user=name) if known else Why.NO_USER(user=name))
            ended = end(t, credential.c.account == name, credential.c.kind != "api", ~named(session))
            note(t, "second factor removed", name, by=by)
        self._credentials.report_ended(ended)

    def policy(self) -> SignInPolicy:
        with self._db.read() as c:
            return policy_of(c)

    def set_policy(self, policy: SignInPolicy, *, by: str, session: str = "") -> None:
        """Apply a policy, also to existing sessions and tokens.

        session: `CredentialView.id` of the admin's session. Raises Conflict if the policy would end it.
        """
        with self._db.write() as t:
            if policy.second_factor and session and not t.scalar(select(credential.c.verified).where(named(session))):
                raise Conflict(Why.OWN_SECOND_FACTOR_FIRST())
            t.execute(delete(sign_in_policy))
            t.execute(insert(sign_in_policy).values(id=1, **policy.model_dump()))
            required = "required" if policy.second_factor else "optional"
            days = f"{policy.token_days or 'unlimited'}"
            note(t, "sign-in policy changed", "sign-in", by=by, factor=required, days=days)
            ended = _apply(t, policy, by)
        self._credentials.report_ended(ended)


def _apply(t: Transaction, policy: SignInPolicy, by: str) -> list[str]:
    """Shorten and revoke the credentials that the policy would not grant; returns the revoked ones."""
    if policy.token_days:
        latest = credential.c.created_at + policy.token_days * DAY_S
        too_long = credential.c.kind == "api", credential.c.expires_at > latest, ~OF_MACHINE
        t.execute(update(credential).where(*too_long).values(expires_at=latest))
    if not policy.second_factor:
        return []
    end(t, credential.c.kind == "link", credential.c.account.is_(None))
    return withdraw(t, by, USABLE, ~credential.c.verified, credential.c.expires_at > t.now)
