"""The audit log: who did what. Each entry contains the hash of the previous one, so changes are detected.

The chain detects changes in the middle. A log that was truncated or rewritten completely can only be detected by
comparing it with an export or with the number and hash of a known entry.
"""

import hashlib
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime

from pydantic import Field

from ..encoding import canonical_json
from ..reason_types import ReasonText
from ..reasons import Why
from .base import View


class AuditView(View):
    """One entry of the audit log.

    Attributes:
        subject: What the action applied to.
        before: The `sha256` of entry n - 1; empty in the first entry.
    """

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
        fields = self.model_dump(exclude={"sha256"})
        fields["at"] = self.at.astimezone(UTC).isoformat(timespec="microseconds")
        return hashlib.sha256(canonical_json(fields)).hexdigest()


class LogReport(View):
    """The result of checking a log.

    Attributes:
        entries: The number of entries.
        head: The hash of the newest entry.
        wrong: All errors that were found.
    """

    entries: int
    head: str = ""
    wrong: tuple[ReasonText, ...] = Field(default=())

    @property
    def ok(self) -> bool:
        return not self.wrong


def verify_log(entries: Iterable[AuditView], exported_hashes: Mapping[int, str] | None = None) -> LogReport:
    """Check that no entry of a log is missing or changed, and that each contains the hash of the previous one.

    Args:
        entries: The whole log, the oldest entry first.
        exported_hashes: The hashes of entries that were exported earlier, by number. The log must still contain them
            unchanged.

    Returns:
        A report with every error that was found.
    """
    last_n = 0
    last_sha256 = ""
    problems = list[str]()
    unmatched_exports = dict(exported_hashes or {})
    for entry in entries:
        if entry.n != last_n + 1:
            problems.append(Why.ENTRY_MISPLACED(n=entry.n, wanted=last_n + 1))
        elif entry.before != last_sha256:
            problems.append(Why.ENTRY_UNLINKED(n=entry.n, before=last_n))
        if entry.sha256 != entry.digest:  # the stored hash, and that of the entry's current content
            problems.append(Why.ENTRY_CHANGED(n=entry.n))

        if entry.n in unmatched_exports:
            exported_sha256 = unmatched_exports.pop(entry.n)
            if exported_sha256 != entry.sha256:
                problems.append(Why.ENTRY_DIFFERS(n=entry.n))

        last_n = entry.n
        last_sha256 = entry.sha256

    if unmatched_exports and max(unmatched_exports) > last_n:
        problems.append(Why.LOG_TRUNCATED(n=last_n, kept=max(unmatched_exports)))
    return LogReport(entries=last_n, head=last_sha256, wrong=tuple(problems))
