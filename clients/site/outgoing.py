"""The part of the site's record that lists every message that was sent.

A message is recorded on disk before its first byte is sent; if that fails, it is not sent. Repeating the same bytes
after a lost connection only increases the number of attempts. Messages that are only counted (`Outgoing.counted`) do
not wait for the disk.
"""

import json
from dataclasses import dataclass
from typing import Any

import httpx

from murmur.protocol.errors import OperatorError
from murmur.protocol.messages import Kind

from .message_kinds import MODEL, PIECE, PREPARATION, RESULT, UPDATE, Outgoing, describe, info_of
from .record_file import RecordFile, utc_now


@dataclass(frozen=True, kw_only=True, slots=True)
class SentMessage:
    """A message that has its own row in the record.

    Attributes:
        kind: A key of `message_kinds.KINDS`.
        run: The run that it belongs to, or empty. The same holds for `assignment`.
        sha256: The hash of the update that it brings, or else of its bytes. Empty if a masked upload was never
            completed, even if all of it was sent.
        size: The size of the message in bytes.
        masked: Whether its numbers are masked; None if it has no numbers of this site's training.
        said: What the coordinator can read in it; None if nothing.
        at: When it was recorded, before its first byte was sent, in UTC.
        last_at: When it, or a piece of it, was last sent.
        tries: The number of attempts to send it.
        bytes: The bytes sent in all attempts together.
    """

    id: int
    kind: str
    run: str
    assignment: str
    sha256: str
    size: int
    masked: bool | None
    said: dict[str, Any] | None
    at: str
    last_at: str
    tries: int
    bytes: int


@dataclass(frozen=True, kw_only=True, slots=True)
class Counted:
    """The number and the bytes of routine messages of one kind within an hour (UTC, as in "2026-11-30T09")."""

    hour: str
    kind: str
    messages: int
    bytes: int


class OutgoingMessages:
    """Records the agent's requests, and lists and counts them."""

    def __init__(self, file: RecordFile) -> None:
        self._file = file
        self._last_info_sha256_by_kind: dict[str, str] = {}

    def add(self, request: httpx.Request) -> None:
        """Record a request before it is sent. If this raises an error, the request must not be sent.

        A message with content gets a row, the pieces of an upload add their bytes to its row, and routine requests are
        counted by the hour. What the agent says about itself in routine requests gets a row when it changes.

        Raises:
            StorageFull: The disk is full.
            OperatorError: The record can't be written.
            Unavailable: The record was closed, because the agent is stopping.
        """
        outgoing = describe(request)
        info = info_of(request)
        if info is not None and info.sha256 != self._last_info_sha256_by_kind.get(info.kind):
            self._note(info)
            self._last_info_sha256_by_kind[info.kind] = info.sha256

        if outgoing.kind == PIECE:
            self._add_piece(outgoing)
        elif outgoing.counted:
            self._count(outgoing)
        else:
            self._note(outgoing)

    def _note(self, outgoing: Outgoing) -> None:
        """Give a message its row, or count another attempt if it has one. The row is on disk when this returns.

        Whether its numbers are masked follows from the recorded assignment. A run's first model is uploaded like an
        update, but is recorded as a model, and is never masked.
        """
        now = utc_now()
        has_readable_content = outgoing.said is not None  # as has a small update that is sent inline
        announces_upload = outgoing.kind == UPDATE and not has_readable_content
        sent_bytes = 0 if announces_upload else outgoing.body_bytes  # an upload's pieces add its bytes later
        with self._file.write() as sql:
            kind = outgoing.kind
            readable_content = outgoing.said
            masked = None
            # Only a message with numbers of this site's training is masked or readable; for others, `masked` is None.
            if outgoing.numbers:
                row = sql.execute("SELECT about FROM asked WHERE assignment = ?", (outgoing.assignment,)).fetchone()
                assignment = self._file.parse_assignment(row[0]) if row else None
                masked = assignment is not None and assignment.secure is not None
                if kind == PREPARATION and masked:  # the share of a count
                    readable_content = None
                if kind != PREPARATION and assignment is not None and assignment.kind is Kind.CREATE:
                    kind = MODEL
                    masked = False

            content = _to_json(readable_content)
            sql.execute(
                "INSERT OR IGNORE INTO sent (kind, assignment, sha256, size, masked, said, at, last_at) "
                "VALUES (?, ?, ?, ?, ?, ?, ?, ?)",
                (kind, outgoing.assignment, outgoing.sha256, outgoing.size, masked, content, now, now),
            )
            sql.execute(
                "UPDATE sent SET tries = tries + 1, bytes = bytes + ?, last_at = ? "
                "WHERE kind = ? AND assignment = ? AND sha256 = ?",
                (sent_bytes, now, kind, outgoing.assignment, outgoing.sha256),
            )
            if kind == RESULT and outgoing.said:  # it completes an upload, whose hash may only be known now
                sql.execute(
                    "UPDATE OR IGNORE sent SET sha256 = ? WHERE kind = ? AND assignment = ? AND sha256 = ''",
                    (outgoing.said["sha256"], UPDATE, outgoing.assignment),
                )

    def _add_piece(self, piece: Outgoing) -> None:
        """Add a piece's bytes to the row of its upload. Raise OperatorError if that upload was not recorded."""
        with self._file.write(durable=False) as sql:
            changed_rows = sql.execute(
                "UPDATE sent SET bytes = bytes + ?, last_at = ? WHERE id = "
                "(SELECT max(id) FROM sent WHERE kind IN (?, ?) AND assignment = ?)",
                (piece.body_bytes, utc_now(), UPDATE, MODEL, piece.assignment),
            ).rowcount
        if not changed_rows:
            raise OperatorError(
                f"a piece of an update for {piece.assignment} is about to be sent, "
                f"but {self._file.path} has no entry for it"
            )

    def _count(self, outgoing: Outgoing) -> None:
        """Add a routine request to the totals of the current hour."""
        with self._file.write(durable=False) as sql:
            sql.execute(
                "INSERT INTO counted (hour, kind, messages, bytes) VALUES (?, ?, 1, ?) ON CONFLICT (hour, kind) DO "
                "UPDATE SET messages = messages + 1, bytes = bytes + excluded.bytes",
                (_hour(utc_now()), outgoing.kind, outgoing.body_bytes),
            )

    def sent(
        self, run: str | None = None, *, since: str = "", until: str = "9", limit: int = -1, skip: int = 0
    ) -> list[SentMessage]:
        """Return the messages that have their own rows, newest first.

        Args:
            run: Only those of this run; None for all.
            since: Only those from this time on, in UTC. Times are compared as text, so "2026-11" will do.
            until: Only those before this time. The default sorts after all times.
            limit: The maximum number to return; -1 for all.
            skip: How many of the newest ones to leave out.
        """
        query = (
            "SELECT id, kind, coalesce(asked.run, ''), sent.assignment, sha256, size, masked, said, sent.at, last_at, "
            "tries, bytes FROM sent LEFT JOIN asked ON asked.assignment = sent.assignment "
            "WHERE (? IS NULL OR asked.run = ?) AND sent.at >= ? AND sent.at < ? ORDER BY id DESC LIMIT ? OFFSET ?"
        )
        rows = self._file.read(query, run, run, since, until, limit, skip)
        return [
            SentMessage(
                id=id,
                kind=kind,
                run=run_id,
                assignment=assignment,
                sha256=sha256,
                size=size,
                masked=None if masked is None else bool(masked),
                said=json.loads(said) if said else None,
                at=at,
                last_at=last_at,
                tries=tries,
                bytes=sent_bytes,
            )
            for id, kind, run_id, assignment, sha256, size, masked, said, at, last_at, tries, sent_bytes in rows
        ]

    def counted(self, *, since: str = "", until: str = "9") -> list[Counted]:
        """Return the hourly totals of routine messages for the hours in [since, until), oldest first."""
        query = "SELECT hour, kind, messages, bytes FROM counted WHERE hour >= ? AND hour < ? ORDER BY hour, kind"
        rows = self._file.read(query, _hour(since), _hour(until))
        return [
            Counted(hour=hour, kind=kind, messages=messages, bytes=sent_bytes)
            for hour, kind, messages, sent_bytes in rows
        ]

    def totals(self, run: str | None = None) -> tuple[int, int]:
        """Return the number and the bytes of the messages that have their own rows, of one run or of all."""
        query = (
            "SELECT count(*), coalesce(sum(bytes), 0) FROM sent LEFT JOIN asked ON asked.assignment = sent.assignment "
            "WHERE ? IS NULL OR asked.run = ?"
        )
        rows = self._file.read(query, run, run)
        messages, sent_bytes = rows[0] if rows else (0, 0)
        return messages, sent_bytes

    def bytes_by_run(self) -> dict[str, int]:
        """Return the bytes that were sent for each run."""
        return dict(self._file.read("SELECT run, sum(bytes) FROM sent JOIN asked USING (assignment) GROUP BY run"))

    def bytes_by_kind(self) -> dict[str, int]:
        """Return the bytes of each kind of message that has its own rows."""
        return dict(self._file.read("SELECT kind, sum(bytes) FROM sent GROUP BY kind"))

    def updates(self) -> tuple[int, int]:
        """Return the number of updates sent, and how many of them were masked."""
        rows = self._file.read("SELECT count(*), coalesce(sum(masked), 0) FROM sent WHERE kind = ?", UPDATE)
        updates, masked = rows[0] if rows else (0, 0)
        return updates, masked

    def first_models(self) -> int:
        """Return the number of runs' first models sent."""
        rows = self._file.read("SELECT count(*) FROM sent WHERE kind = ?", MODEL)
        return rows[0][0] if rows else 0


def _to_json(content: dict[str, Any] | None) -> str | None:
    return None if content is None else json.dumps(content)


def _hour(time: str) -> str:
    """Cut a time of the record after its hour, as in "2026-11-30T09"."""
    return time[:13]
