"""The offers that a site has received and its decisions about them, as a part of its record."""

import json
import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Literal

from murmur.engine.task.check_result import CheckResult
from murmur.protocol.errors import NotFound, OperatorError
from murmur.protocol.offers import SITE_SUBJECTS, Offer
from murmur.protocol.site_code import SHORT_DIGITS, digest_of, short_hash
from murmur.protocol.system.commands import command_line

from ..settings import SitePolicy
from ..site.record import Record
from ..site.record_file import utc_now

Decision = Literal["waiting", "accepted", "denied"]
# The newest decision counts, and so does its check.
_OFFERS = """
SELECT o.sha256, task, author, purpose, o.at, is_open, coalesce(state, 'waiting'), coalesce(reviewer, ''), d.id, d.at,
       checked, names, coalesce((SELECT max(code) FROM installed_code WHERE sha256 = o.sha256), '')
FROM offer o LEFT JOIN offer_decision d ON d.id = (SELECT max(id) FROM offer_decision WHERE sha256 = o.sha256)
             LEFT JOIN offer_arguments ON decision = d.id
"""


@dataclass(frozen=True, kw_only=True, slots=True)
class Trial:
    """The check of accepted code. Its texts come from that code, and stay at the site.

    Attributes:
        run: The run whose recipe was tried.
        missing: The offer's requirements that are not met.
    """

    run: str
    findings: Sequence[CheckResult]
    missing: Sequence[str] = ()

    @property
    def ok(self) -> bool:
        return all(finding.level != "red" for finding in self.findings)

    @property
    def site_faults(self) -> list[CheckResult]:
        """The errors of the site's machine or settings, which have kept the code from being checked."""
        return [finding for finding in self.findings if finding.level == "red" and finding.subject in SITE_SUBJECTS]

    @property
    def unused_gpus(self) -> CheckResult | None:
        """The warning that the code trains on the CPU although the machine has GPUs, if there is one."""
        warnings = (finding for finding in self.findings if finding.level == "yellow")
        return next((finding for finding in warnings if finding.subject == "GPU"), None)


@dataclass(frozen=True, kw_only=True, slots=True)
class ReceivedOffer:
    """An offer without its files, and the site's newest decision. Times are in UTC.

    Attributes:
        author: Who offered it, as the coordinator says. So is `purpose`.
        is_open: Whether a run offered it at the last contact.
        reviewer: The trusted site that has accepted it; empty if this site's staff have decided.
        decision_id: Identifies that decision; None if there is none.
        trial: The check after that decision, once it has ended.
        open_args: The script's arguments that the staff have opened with that decision.
        installed_code: If it is a copy of an installed task, the name of that code in runs.
    """

    sha256: str
    task: str
    author: str
    purpose: str
    received_at: str
    is_open: bool
    state: Decision
    reviewer: str
    decision_id: int | None
    decided_at: str | None
    trial: Trial | None
    open_args: tuple[str, ...] = ()
    installed_code: str = ""

    @property
    def is_copy(self) -> bool:
        """Whether it is only the copy of an installed task, which no run offers."""
        return bool(self.installed_code) and not self.is_open

    @property
    def named_sha256(self) -> str:
        """The hash by which runs name it."""
        return digest_of(self.installed_code) if self.is_copy else self.sha256

    @property
    def short_hash(self) -> str:
        return short_hash(self.named_sha256)

    @property
    def needs_decision(self) -> bool:
        return self.is_open and self.state == "waiting"

    def may_run(self, policy: SitePolicy) -> bool:
        """Return whether it is accepted, by the site's staff or by a reviewer that the policy still names."""
        return self.state == "accepted" and self.reviewer in ("", *policy.code_reviewers)


class SiteOffers:
    """Reads and writes the offers in a site's record. Files and decisions are never deleted."""

    def __init__(self, record: Record) -> None:
        self._record = record

    def add(self, offer: Offer, author: str, purpose: str) -> None:
        with self._record.file.write() as sql:
            sql.execute(
                "INSERT OR IGNORE INTO offer VALUES (?, ?, ?, ?, ?, 1, ?)",
                (offer.sha256, offer.task, author, purpose, utc_now(), offer.model_dump_json()),
            )

    def add_installed(self, files: Offer, code: str) -> None:
        """Keep a copy of an installed task, whose hash in runs is `code`. That doesn't accept it as an offer."""
        with self._record.file.write() as sql:
            row = (files.sha256, files.task, utc_now(), files.model_dump_json())
            sql.execute("INSERT OR IGNORE INTO offer VALUES (?, ?, '', '', ?, 0, ?)", row)
            sql.execute("INSERT OR IGNORE INTO installed_code VALUES (?, ?, ?)", (files.task, code, files.sha256))

    def set_open(self, hashes: Collection[str]) -> None:
        """Record which offers belong to open runs."""
        changed = [offer for offer in self.all() if offer.is_open != (offer.sha256 in hashes)]
        for offer in changed:
            with self._record.file.write(durable=False) as sql:
                sql.execute("UPDATE offer SET is_open = ? WHERE sha256 = ?", (not offer.is_open, offer.sha256))

    def decide(self, sha256: str, state: Decision, reviewer: str = "", open_args: Sequence[str] | None = None) -> None:
        """Add a decision about a received offer. Each acceptance gets a new check.

        A decision that follows a `reviewer` never replaces one of the site's own staff.
        """
        with self._record.file.write() as sql:
            query = "SELECT reviewer FROM offer_decision WHERE sha256 = ? ORDER BY id DESC LIMIT 1"
            staff_have_decided = sql.execute(query, (sha256,)).fetchone() == ("",)
            if not (reviewer and staff_have_decided):
                decision_id = sql.execute(
                    "INSERT INTO offer_decision (sha256, state, reviewer, at) VALUES (?, ?, ?, ?)",
                    (sha256, state, reviewer, datetime.now(UTC).isoformat(timespec="microseconds")),
                ).lastrowid
                if open_args is not None:
                    sql.execute("INSERT INTO offer_arguments VALUES (?, ?)", (decision_id, json.dumps([*open_args])))

    def opened_arguments(self, task: str) -> list[tuple[str, tuple[str, ...]]]:
        """Return the hash and the opened arguments of each of the staff's acceptances for a task, the oldest first."""
        query = (
            "SELECT sha256, names FROM offer_arguments JOIN offer_decision ON id = decision JOIN offer USING (sha256) "
            "WHERE task = ? ORDER BY id"
        )
        return [(sha256, tuple(json.loads(names))) for sha256, names in self._record.file.read(query, task)]

    def close_arguments(self, task: str, names: Collection[str]) -> None:
        """Close arguments in all accepted code of a task."""
        for offer in self.all():
            remaining = [name for name in offer.open_args if name not in names]
            if offer.task == task and len(remaining) < len(offer.open_args):
                with self._record.file.write() as sql:
                    row = (json.dumps(remaining), offer.decision_id)
                    sql.execute("UPDATE offer_arguments SET names = ? WHERE decision = ?", row)

    def keep_trial(self, offer: ReceivedOffer, trial: Trial) -> None:
        findings = [finding.to_json() for finding in trial.findings]
        checked = json.dumps({"run": trial.run, "findings": findings, "missing": trial.missing})
        with self._record.file.write() as sql:
            sql.execute("UPDATE offer_decision SET checked = ? WHERE id = ?", (checked, offer.decision_id))

    def all(self) -> list[ReceivedOffer]:
        """Return all offers, the newest first."""
        return [_received_offer(*row) for row in self._record.file.read(f"{_OFFERS} ORDER BY o.rowid DESC")]

    def find(self, sha256: str) -> ReceivedOffer | None:
        rows = self._record.file.read(f"{_OFFERS} WHERE o.sha256 = ?", sha256)
        return _received_offer(*rows[0]) if rows else None

    def named(self, digits: str) -> ReceivedOffer:
        """Return the only offer or copy whose hash starts with these digits. Raises NotFound or OperatorError."""
        digits = digits.strip().lower()
        if not re.fullmatch(rf"[0-9a-f]{{{SHORT_DIGITS},64}}", digits):
            raise OperatorError(f"name the code by {SHORT_DIGITS} or more digits of its hash")
        matches = [offer for offer in self.all() if offer.sha256.startswith(digits)]
        matches = matches or [offer for offer in self.all() if offer.installed_code.startswith(digits)]
        if not matches:
            list_command = command_line("murmur", "client", "code", "list", dir=self._record.directory)
            raise NotFound(f"this site has no offer {digits}: `{list_command}` shows those that it has")
        if len(matches) > 1:
            hashes = ", ".join(f"{offer.sha256} (task {offer.task})" for offer in matches)
            raise OperatorError(f"several offers or copies fit {digits}. Name the one that you read: {hashes}")
        return matches[0]

    def files(self, sha256: str) -> Offer:
        """Return the content of a received offer. Raise OperatorError if it no longer has its hash."""
        ((content,),) = self._record.file.read("SELECT content FROM offer WHERE sha256 = ?", sha256)
        offer = Offer.model_validate_json(content)
        if offer.sha256 != sha256:
            raise OperatorError(f"the offer {short_hash(sha256)} is damaged in this site's record: restore a backup")
        return offer

    def last_accepted(self, task: str, *, before: ReceivedOffer | None = None) -> ReceivedOffer | None:
        """Return the code of a task that was accepted last and still is; with `before`, earlier than that offer."""
        accepted = [
            offer for offer in self.all() if offer.task == task and offer.state == "accepted" and not offer.is_copy
        ]
        accepted.sort(key=lambda offer: offer.decision_id or 0)
        if before in accepted:
            accepted = accepted[: accepted.index(before)]
        return accepted[-1] if accepted else None

    def history(self, since: str, until: str) -> dict[str, list[dict[str, Any]]]:
        """Return the offers and the decisions of a period, for the site's receipt."""
        queries = {
            "offers": ("offer", ("sha256", "task", "author", "purpose", "at")),
            "code_decisions": ("offer_decision", ("sha256", "state", "reviewer", "at")),
        }
        history: dict[str, list[dict[str, Any]]] = {}
        for name, (table, columns) in queries.items():
            query = f"SELECT {', '.join(columns)} FROM {table} WHERE at >= ? AND at < ? ORDER BY rowid"
            history[name] = [
                dict(zip(columns, row, strict=True)) for row in self._record.file.read(query, since, until)
            ]
        copies = {offer.sha256 for offer in self.all() if offer.installed_code and not offer.author}
        history["offers"] = [offer for offer in history["offers"] if offer["sha256"] not in copies]
        return history


def _received_offer(*row: Any) -> ReceivedOffer:
    sha256, task, author, purpose, received_at, is_open, *decision = row
    state, reviewer, decision_id, decided_at, checked, open_args, installed_code = decision
    trial = None
    if checked:
        values = json.loads(checked)
        findings = [CheckResult.from_json(finding) for finding in values["findings"]]
        trial = Trial(run=values["run"], findings=findings, missing=values["missing"])
    return ReceivedOffer(
        sha256=sha256,
        task=task,
        author=author,
        purpose=purpose,
        received_at=received_at,
        is_open=bool(is_open),
        state=state,
        reviewer=reviewer,
        decision_id=decision_id,
        decided_at=decided_at,
        trial=trial,
        open_args=tuple(json.loads(open_args or "[]")),
        installed_code=installed_code,
    )
