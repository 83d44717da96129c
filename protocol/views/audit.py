"""The audit log: who did what. Each entry contains the hash of the previous one, so changes are detected.

The chain detects changes in the middle. A log that was truncated or rewritten completely can only be detected by
comparing it with an export or with the number and hash of a known entry.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime

from pydantic import Field

from ..encoding import canonical_json
from ..reasons import Why
from . import View


class AuditView(View):
    """One entry. subject: what the action applied to; before: `sha256` of entry n - 1, empty in the first."""

    n: int
    at: datetime
    by: str
    action: str
    subject: str
    details: dict[str, str] = Field(default_factory=dict)
    before: str
    sha256: str

    @property
    def digest(self) -> str:
        """The expected `sha256`: the hash of all other fields as canonical JSON, the time in microseconds (UTC)."""
        values = self.model_dump(exclude={"sha256"}) | {
            "at": self.at.astimezone(UTC).isoformat(timespec="microseconds")
        }
        return hashlib.sha256(canonical_json(values)).hexdigest()


class LogReport(View):
    """Result of checking a log: the number of entries, the newest one's hash, and all errors."""

    entries: int
    head: str = ""
    wrong: tuple[str, ...] = Field(default=())

    @property
    def ok(self) -> bool:
        return not self.wrong


def verify_log(entries: Iterable[AuditView], kept: Mapping[int, str] | None = None) -> LogReport:
    """Check a whole log, oldest entry first: no entry is missing or changed, and each follows from the previous one.

    kept: hashes of entries exported earlier, by number. The log must still contain them unchanged.
    """
    n = 0
    before = ""
    wrong = list[str]()
    left = dict(kept or {})
    for entry in entries:
        if entry.n != n + 1:
            wrong.append(Why.ENTRY_MISPLACED(n=entry.n, wanted=n + 1))
        elif entry.before != before:
            wrong.append(Why.ENTRY_UNLINKED(n=entry.n, before=n))
        if entry.sha256 != entry.digest:
            wrong.append(Why.ENTRY_CHANGED(n=entry.n))
        if left.pop(entry.n, entry.sha256) != entry.sha256:
            wrong.append(Why.ENTRY_DIFFERS(n=entry.n))
        n = entry.n
        before = entry.sha256
    if left and max(left) > n:
        wrong.append(Why.LOG_TRUNCATED(n=n, kept=max(left)))
    return LogReport(entries=n, head=before, wrong=tuple(wrong))
