"""The site's record in SQLite: requests of runs, the site's answers, and every message that was sent.

A message is recorded on disk before its first byte is sent; if that fails, it is not sent. Repeating the same bytes
after a lost connection only increases the number of attempts. Messages that are only counted (`Outgoing.counted`) do
not wait for the disk. The record has no models or data, only hashes, sizes and readable content.
"""

from __future__ import annotations

import json
import sqlite3
import threading
from collections.abc import Collection, Generator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Literal

import httpx
from pydantic import ValidationError

from murmur.protocol.availability import Decision
from murmur.protocol.encoding import canonical_json, sha256_hex
from murmur.protocol.errors import NotFound, OperatorError, StorageFull, Unavailable
from murmur.protocol.messages import OF_TRAINING, Assignment, Kind
from murmur.protocol.reasons import Why
from murmur.protocol.recipe_sections import MAX_WEIGHT, NARROW_MAX_WEIGHT

from ..job import Result
from .message_kinds import MODEL, PIECE, UPDATE, Outgoing, describe, info_of

FILE = "record.sqlite"
_TABLES = """
CREATE TABLE IF NOT EXISTS asked (      -- an assignment, as the coordinator has handed it out last
    assignment TEXT PRIMARY KEY,
    run TEXT NOT NULL,
    about TEXT NOT NULL,                -- the assignment, as JSON
    state TEXT NOT NULL,                -- waiting (for consent), working, delivered, late, refused, failed
    why TEXT NOT NULL DEFAULT '',
    at TEXT NOT NULL,                   -- UTC, as all times in here
    ended_at TEXT
) STRICT;
CREATE INDEX IF NOT EXISTS asked_by_run ON asked (run);
CREATE TABLE IF NOT EXISTS consent (    -- of policy.ask: what a run asked for, and what somebody here said
    run TEXT NOT NULL,
    terms TEXT NOT NULL,                -- digest of what was asked for: other terms are asked again
    state TEXT NOT NULL CHECK (state IN ('waiting', 'approved', 'denied')),
    asked_at TEXT NOT NULL,
    decided_at TEXT,
    PRIMARY KEY (run, terms)
) STRICT;
CREATE TABLE IF NOT EXISTS sent (       -- a message
    id INTEGER PRIMARY KEY,
    kind TEXT NOT NULL,
    assignment TEXT NOT NULL,           -- or empty
    sha256 TEXT NOT NULL,               -- of the update that it brings, else of its bytes
    size INTEGER NOT NULL,
    masked INTEGER,                     -- 1: its numbers are masked, 0: the coordinator reads them, null: it has none
    said TEXT,                          -- JSON of what can be read in it
    at TEXT NOT NULL,                   -- before the first byte
    last_at TEXT NOT NULL,
    tries INTEGER NOT NULL DEFAULT 0,
    bytes INTEGER NOT NULL DEFAULT 0,   -- that have left, all tries together
    UNIQUE (kind, assignment, sha256)
) STRICT;
CREATE TABLE IF NOT EXISTS counted (    -- what says nothing that is new
    hour TEXT NOT NULL,
    kind TEXT NOT NULL,
    messages INTEGER NOT NULL,
    bytes INTEGER NOT NULL,
    PRIMARY KEY (hour, kind)
) STRICT;
CREATE TABLE IF NOT EXISTS measured (   -- a version on this site's test data
    run TEXT NOT NULL,
    version INTEGER NOT NULL,
    figures TEXT NOT NULL,              -- JSON: means by metric, or the scores of an evaluation
    PRIMARY KEY (run, version)
) STRICT;
CREATE TABLE IF NOT EXISTS released (   -- of share_results = "ask"
    model TEXT PRIMARY KEY,             -- SHA-256 of a model whose evaluations may name this site's metrics
    at TEXT NOT NULL
) STRICT;
"""


@dataclass(frozen=True, kw_only=True, slots=True)
class Asked:
    """One assignment's request to this site, and its outcome."""

    about: Assignment
    state: str
    why: str
    at: str
    ended_at: str | None


@dataclass(frozen=True, kw_only=True, slots=True)
class Requests:
    """One run's requests to this site: the newest assignment, their number, and the first time (UTC)."""

    last: Asked
    assignments: int
    since: str


@dataclass(frozen=True, kw_only=True, slots=True)
class Consent:
    run: str
    terms: str
    state: Decision
    asked_at: str
    decided_at: str | None


@dataclass(frozen=True, kw_only=True, slots=True)
class SentMessage:
    """A sent message; `run` is empty if it does not belong to one."""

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
    hour: str
    kind: str
    messages: int
    bytes: int


def terms_of(assignment: Assignment) -> str:
    """Digest of what a site agrees to: all of a run's settings, and whether its updates are masked.

    An adaptive clipping bound changes between rounds and is excluded. The default cap of weights depends on the
    cohort, so both of its values count as one. The rounds of a study's analysis send different sums, but its file and
    its options decide all of them.
    """
    settings = assignment.settings()
    if assignment.custom and assignment.run_kind.rules.approved_once:
        question = assignment.custom.model_dump(mode="json", include={"name", "sha256", "options"})
        question |= {"task": assignment.task, "masked": assignment.secure is not None, "dp": assignment.dp.mode}
        return sha256_hex(canonical_json(question))
    if assignment.dp.adaptive:
        settings["dp"].pop("clip_norm")
    cap = NARROW_MAX_WEIGHT if assignment.max_weight == MAX_WEIGHT else assignment.max_weight
    about = {"task": assignment.task, "max_weight": cap, "masked": assignment.secure is not None}
    return sha256_hex(canonical_json({**settings, **about}))


class Record:
    """A database for one agent, its page and its commands; thread- and process-safe."""

    def __init__(self, path: Path) -> None:
        """The file is created with the first entry."""
        self._path = path
        self._lock = threading.RLock()
        self._sql: sqlite3.Connection | None = None
        self._closed = False
        self._described: dict[str, str] = {}  # by kind, the hash of what the agent last said about itself

    def close(self) -> None:
        """After this, nothing can be recorded, so a thread that still works sends nothing."""
        with self._lock:
            self._closed = True
            if self._sql is not None:
                self._sql.close()
                self._sql = None

    # Requests

    def asked(self, a: Assignment) -> None:
        """Record an assignment; one that is assigned again replaces its earlier entry."""
        with self._write() as sql:
            _expire_approval(sql, a)
            sql.execute(
                "INSERT INTO asked (assignment, run, about, state, at) VALUES (?, ?, ?, 'working', ?) ON CONFLICT "
                "(assignment) DO UPDATE SET about = excluded.about, state = 'working', why = '', ended_at = NULL",
                (a.id, a.run, a.model_dump_json(), _now()),
            )

    def waits(self, assignment: str, waiting: bool) -> None:
        with self._write() as sql:
            sql.execute(
                "UPDATE asked SET state = ? WHERE assignment = ?", ("waiting" if waiting else "working", assignment)
            )

    def explain(self, assignment: str, why: str) -> None:
        """Record what current work waits for; empty when it continues."""
        with self._write() as sql:
            sql.execute("UPDATE asked SET why = ? WHERE assignment = ?", (why, assignment))

    def ended(self, assignment: str, state: str, why: str = "") -> None:
        with self._write() as sql:
            sql.execute(
                "UPDATE asked SET state = ?, why = ?, ended_at = ? WHERE assignment = ?",
                (state, why, _now(), assignment),
            )

    # Consent

    def request(self, a: Assignment) -> Decision:
        """Record a run's request for approval, which comes before its assignments; returns the decision so far."""
        with self._write() as sql:
            _expire_approval(sql, a)
            sql.execute(
                "INSERT OR IGNORE INTO asked (assignment, run, about, state, at) VALUES (?, ?, ?, 'waiting', ?)",
                (a.id, a.run, a.model_dump_json(), _now()),
            )
        return self.consent(a)

    def withdraw(self, runs: Collection[str]) -> None:
        """Remove the unanswered requests of runs that have ended."""
        if not runs:
            return
        with self._write() as sql:
            for run in runs:
                sql.execute("DELETE FROM consent WHERE run = ? AND state = 'waiting'", (run,))
                sql.execute(
                    "UPDATE asked SET state = 'late', ended_at = ? WHERE run = ? AND state = 'waiting'", (_now(), run)
                )

    def consent(self, a: Assignment) -> Decision:
        """The decision about this run with these settings; the first call records that an answer is needed."""
        terms = terms_of(a)
        with self._write() as sql:
            sql.execute(
                "INSERT OR IGNORE INTO consent (run, terms, state, asked_at) VALUES (?, ?, 'waiting', ?)",
                (a.run, terms, _now()),
            )
            found = sql.execute("SELECT state FROM consent WHERE run = ? AND terms = ?", (a.run, terms)).fetchone()
        return found[0]

    def decide(self, run: str, decision: Literal["approved", "denied"], terms: str = "") -> None:
        """Answer a run, or change an earlier answer. terms: those that were shown; by default the newest.

        Raises NotFound for a run without a request, or with other terms.
        """
        with self._write() as sql:
            changed = sql.execute(
                "UPDATE consent SET state = ?, decided_at = ? WHERE run = ? AND terms = coalesce(nullif(?, ''), "
                "(SELECT terms FROM consent WHERE run = ? ORDER BY asked_at DESC, rowid DESC LIMIT 1))",
                (decision, _now(), run, terms, run),
            ).rowcount
        if not changed:
            raise NotFound(Why.NO_CONSENT_ASKED(run=run))

    # Own results

    def measured(self, a: Assignment, result: Result) -> None:
        """Keep the figures of the version that this assignment has started from, if it has any."""
        means = {name: total / n for name, (total, n) in result.metrics.items() if n and name not in OF_TRAINING}
        if figures := result.scores or (means and json.dumps(means)):
            with self._write(durable=False) as sql:
                sql.execute("INSERT OR REPLACE INTO measured VALUES (?, ?, ?)", (a.run, a.round - 1, figures))

    def measurements(self, run: str) -> dict[int, dict[str, Any]]:
        """By version."""
        return {
            n: json.loads(text) for n, text in self._read("SELECT version, figures FROM measured WHERE run = ?", run)
        }

    def measured_runs(self, limit: int) -> list[str]:
        """The most recent one first."""
        return [
            run
            for (run,) in self._read("SELECT run FROM measured GROUP BY run ORDER BY max(rowid) DESC LIMIT ?", limit)
        ]

    def release(self, model: str) -> None:
        with self._write() as sql:
            sql.execute("INSERT OR IGNORE INTO released VALUES (?, ?)", (model, _now()))

    def is_released(self, model: str) -> bool:
        return bool(self._read("SELECT 1 FROM released WHERE model = ?", model))

    # Sent messages

    def leaves(self, request: httpx.Request) -> None:
        """Record a request before it is sent.

        If it raises StorageFull or OperatorError, the request must not be sent.
        """
        out = describe(request)
        if (info := info_of(request)) is not None and info.sha256 != self._described.get(info.kind):
            self._note(info)
            self._described[info.kind] = info.sha256
        if out.kind == PIECE:
            self._add_piece(out)
        elif out.counted:
            self._count(out)
        else:
            self._note(out)

    def _note(self, out: Outgoing) -> None:
        now = _now()
        by_pieces = out.kind == UPDATE and out.said is None  # pieces contain the bytes
        with self._write() as sql:
            masked = None
            if out.numbers:
                row = sql.execute("SELECT about FROM asked WHERE assignment = ?", (out.assignment,)).fetchone()
                about = self._assignment(row[0]) if row else None
                masked = about is not None and about.secure is not None
                if about is not None and about.kind is Kind.CREATE:
                    out = replace(out, kind=MODEL)
                    masked = False
            sql.execute(
                "INSERT OR IGNORE INTO sent (kind, assignment, sha256, size, masked, said, at, last_at) "
                "VALUES (?, ?, ?, ?, ?, ?, ?, ?)",
                (out.kind, out.assignment, out.sha256, out.size, masked, _dump(out.said), now, now),
            )
            sql.execute(
                "UPDATE sent SET tries = tries + 1, bytes = bytes + ?, last_at = ? "
                "WHERE kind = ? AND assignment = ? AND sha256 = ?",
                (0 if by_pieces else out.body_bytes, now, out.kind, out.assignment, out.sha256),
            )

    def _add_piece(self, out: Outgoing) -> None:
        with self._write(durable=False) as sql:
            added = sql.execute(
                "UPDATE sent SET bytes = bytes + ?, last_at = ? WHERE id = "
                "(SELECT max(id) FROM sent WHERE kind IN (?, ?) AND assignment = ?)",
                (out.body_bytes, _now(), UPDATE, MODEL, out.assignment),
            ).rowcount
        if not added:
            raise OperatorError(
                f"a piece of an update for {out.assignment} is about to be sent, but {self._path} has no entry for it"
            )

    def _count(self, out: Outgoing) -> None:
        with self._write(durable=False) as sql:
            sql.execute(
                "INSERT INTO counted (hour, kind, messages, bytes) VALUES (?, ?, 1, ?) ON CONFLICT (hour, kind) DO "
                "UPDATE SET messages = messages + 1, bytes = bytes + excluded.bytes",
                (_now()[:13], out.kind, out.body_bytes),
            )

    # Reading

    def assignments(self, run: str | None = None, *, since: str = "", until: str = "9") -> list[Asked]:
        """Assignments in [since, until), UTC as in 2026-11, newest last; of one run or of all."""
        return [
            Asked(about=self._assignment(about), state=state, why=why, at=at, ended_at=ended_at)
            for about, state, why, at, ended_at in self._read(
                "SELECT about, state, why, at, ended_at FROM asked WHERE run = coalesce(?, run) AND at >= ? AND at < ? "
                "ORDER BY rowid",
                run, since, until,
            )
        ]  # fmt: skip

    def runs(self, limit: int = 50) -> list[Requests]:
        """Runs with requests to this site, the most recent one first."""
        return [
            Requests(
                last=Asked(about=self._assignment(about), state=state, why=why, at=at, ended_at=ended),
                assignments=count,
                since=since,
            )
            for about, state, why, at, ended, count, since, _ in self._read(
                "SELECT about, state, why, at, ended_at, count(*), "
                "(SELECT min(b.at) FROM asked b WHERE b.run = a.run), max(a.rowid) "
                # SQLite takes other columns from the row with the maximum
                "FROM asked a GROUP BY run ORDER BY max(a.rowid) DESC LIMIT ?",
                limit,
            )
        ]  # fmt: skip

    def consents(self) -> list[Consent]:
        """All answers, and requests without one, newest last."""
        return [
            Consent(run=run, terms=terms, state=state, asked_at=asked_at, decided_at=decided_at)
            for run, terms, state, asked_at, decided_at in self._read(
                "SELECT run, terms, state, asked_at, decided_at FROM consent ORDER BY rowid"
            )
        ]

    def sent(
        self, run: str | None = None, *, since: str = "", until: str = "9", limit: int = -1, skip: int = 0
    ) -> list[SentMessage]:
        """Messages sent in [since, until), newest first; of one run or of all."""
        rows = self._read(
            "SELECT id, kind, coalesce(asked.run, ''), sent.assignment, sha256, size, masked, said, sent.at, last_at, "
            "tries, bytes FROM sent LEFT JOIN asked ON asked.assignment = sent.assignment "
            "WHERE (? IS NULL OR asked.run = ?) AND sent.at >= ? AND sent.at < ? ORDER BY id DESC LIMIT ? OFFSET ?",
            run, run, since, until, limit, skip,
        )  # fmt: skip
        return [
            SentMessage(id=id, kind=kind, run=run, assignment=assignment, sha256=sha256, size=size,
                 masked=None if masked is None else bool(masked), said=json.loads(said) if said else None, at=at,
                 last_at=last_at, tries=tries, bytes=count)
            for id, kind, run, assignment, sha256, size, masked, said, at, last_at, tries, count in rows
        ]  # fmt: skip

    def counted(self, *, since: str = "", until: str = "9") -> list[Counted]:
        rows = self._read(
            "SELECT hour, kind, messages, bytes FROM counted WHERE hour >= ? AND hour < ? ORDER BY hour, kind",
            since[:13], until[:13],
        )  # fmt: skip
        return [Counted(hour=hour, kind=kind, messages=n, bytes=count) for hour, kind, n, count in rows]

    def totals(self, run: str | None = None) -> tuple[int, int]:
        """Number of recorded messages, and the bytes of all messages."""
        ((messages, count),) = self._read(
            "SELECT count(*), coalesce(sum(bytes), 0) FROM sent LEFT JOIN asked ON asked.assignment = sent.assignment "
            "WHERE ? IS NULL OR asked.run = ?",
            run, run,
        ) or [(0, 0)]  # fmt: skip
        return messages, count

    def updates(self) -> tuple[int, int]:
        """Number of updates sent, and how many of them were masked."""
        ((updates, masked),) = self._read(
            "SELECT count(*), coalesce(sum(masked), 0) FROM sent WHERE kind = ?", UPDATE
        ) or [(0, 0)]
        return updates, masked

    def version(self) -> tuple[int, ...]:
        """Changes after each entry, so that a page knows when to read again."""
        if not self._path.exists():
            return ()
        with self._connection() as sql:
            return sql.execute("PRAGMA data_version").fetchone()[0], sql.total_changes

    # SQL

    def _assignment(self, text: str) -> Assignment:
        try:
            return Assignment.model_validate_json(text)
        except ValidationError as error:
            raise OperatorError(f"{self._path} is from a newer release, or damaged: {error}") from None

    def _read(self, query: str, *values: object) -> list[tuple[Any, ...]]:
        if not self._path.exists():
            return []
        with self._connection() as sql:
            return sql.execute(query, values).fetchall()

    @contextmanager
    def _write(self, *, durable: bool = True) -> Generator[sqlite3.Connection]:
        with self._connection() as sql:
            sql.execute(f"PRAGMA synchronous = {'FULL' if durable else 'NORMAL'}")
            sql.execute("BEGIN IMMEDIATE")
            with sql:
                yield sql

    @contextmanager
    def _connection(self) -> Generator[sqlite3.Connection]:
        with self._lock:
            if self._closed:
                raise Unavailable("the agent is stopping")
            try:
                if self._sql is None:
                    self._sql = sqlite3.connect(self._path, timeout=30, isolation_level=None, check_same_thread=False)
                    self._path.chmod(0o600)
                    self._sql.execute("PRAGMA journal_mode = WAL")
                    self._sql.executescript(_TABLES)
                yield self._sql
            except sqlite3.Error as error:
                if error.sqlite_errorcode in (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_WRITE):
                    raise StorageFull(
                        f"the disk is full: nothing is sent until it can be recorded in {self._path}"
                    ) from None
                raise OperatorError(
                    f"{self._path}, this site's record of what leaves it, cannot be used: {error}. Restore it, or "
                    "move it away to start a new one"
                ) from None


def _expire_approval(sql: sqlite3.Connection, a: Assignment) -> None:
    """Ask again if a run got more rounds. The earlier approval stays in the record, under other terms."""
    newest = "SELECT json_extract(about, '$.rounds') FROM asked WHERE run = ? ORDER BY rowid DESC LIMIT 1"
    rounds = (sql.execute(newest, (a.run,)).fetchone() or [0])[0]
    if rounds and a.rounds > rounds:
        renamed = "UPDATE consent SET terms = terms || '.' || ? WHERE run = ? AND state = 'approved'"
        sql.execute(renamed, (rounds, a.run))


def _dump(said: dict[str, Any] | None) -> str | None:
    return None if said is None else json.dumps(said)


def _now() -> str:
    return datetime.now(UTC).isoformat(timespec="seconds")
