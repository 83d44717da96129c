"""The audit log: a chain of rows that are only added, each in the transaction of its action."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from sqlalchemy import Select, func, insert, or_, select

from murmur.protocol.views.audit import AuditView

from ..sql.database import Database, Transaction
from ..sql.times import utc
from ..tables import audit

BATCH = 500  # entries read at a time


def append_audit_entry(transaction: Transaction, action: str, subject: str, *, by: str, **details: str) -> None:
    """Append an entry to the audit log, if and only if the transaction commits.

    Each entry includes the hash of the previous one, so that a later change breaks the chain.
    """
    last = transaction.execute(select(audit.c.n, audit.c.sha256).order_by(audit.c.n.desc()).limit(1)).first()
    n = last.n + 1 if last else 1
    before = last.sha256 if last else ""

    row = {
        "n": n,
        "at": transaction.now,
        "by": by,
        "action": action,
        "subject": subject,
        "details": details,
        "before": before,
    }
    sha256 = _entry_view({**row, "sha256": ""}).digest
    transaction.execute(insert(audit).values(**row, sha256=sha256))


class Audit:
    """Reads the audit log, and records the failed sign-ins, which have no transaction of their own."""

    def __init__(self, db: Database) -> None:
        self._db = db

    def failed_sign_ins(self, address: str, tries: int, accounts: Sequence[str]) -> None:
        """Record failed sign-ins from an address, naming at most ten of the existing `accounts` that were tried."""
        with self._db.write() as transaction:
            account_names = ", ".join(accounts[:10])
            append_audit_entry(
                transaction, "sign-in failed", address, by="nobody", tries=f"{tries}", accounts=account_names
            )

    def newest(self, *, by: str = "", what: str = "", skip: int = 0, limit: int = 50) -> tuple[list[AuditView], int]:
        """Return a page of entries, newest first, and the number of all matches.

        Args:
            by: If not empty, only this account's or client's entries match.
            what: If not empty, only entries with this text in their action, their subject or an alias's version match.
            skip: The number of matches before the page.
            limit: The size of the page.
        """
        with self._db.read() as connection:
            total = connection.scalar(_apply_filters(select(func.count()).select_from(audit), by, what)) or 0
            query = _apply_filters(select(audit), by, what).order_by(audit.c.n.desc()).offset(skip).limit(limit)
            return [_entry_view(row) for row in connection.execute(query).mappings()], total

    def entries(self, *, by: str = "", what: str = "", after: int = 0) -> Iterator[AuditView]:
        """Yield the entries with a number above `after`, oldest first, in batches. The filters are as in `newest`."""
        while True:
            query = _apply_filters(select(audit), by, what).where(audit.c.n > after).order_by(audit.c.n).limit(BATCH)
            with self._db.read() as connection:
                rows = connection.execute(query).mappings().all()
            yield from map(_entry_view, rows)
            if len(rows) < BATCH:
                return
            after = rows[-1]["n"]


def _apply_filters(query: Select[Any], by: str, search: str) -> Select[Any]:
    """Limit a query to one actor's entries and to those with a text in action, subject or version, if given."""
    if by:
        query = query.where(audit.c.by == by)
    if search:
        texts = (audit.c.action, audit.c.subject, audit.c.details["version"].as_string())
        query = query.where(or_(*(text.icontains(search, autoescape=True) for text in texts)))
    return query


def _entry_view(row: Mapping[Any, Any]) -> AuditView:
    return AuditView.model_validate({**row, "at": utc(row["at"])})
