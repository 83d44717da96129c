"""The SQLite file of the site's record: its tables, transactions and times."""

import sqlite3
import threading
from collections.abc import Generator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from murmur.protocol.errors import OperatorError, StorageFull, Unavailable
from murmur.protocol.messages import Assignment

RESERVE_FILE = "record.reserve"  # next to the record, which takes its space if the disk is full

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
CREATE TABLE IF NOT EXISTS measured_with ( -- see `clients.agent.row_selection.with_one_batch_size`
    model TEXT PRIMARY KEY,
    batch_sizes TEXT NOT NULL           -- JSON: by the name of a script's argument or setting
) STRICT;
CREATE TABLE IF NOT EXISTS why_data (   -- of the `why` in asked, if that has a code
    why TEXT PRIMARY KEY,
    data TEXT NOT NULL                  -- JSON: protocol.reasons.Reason.data
) STRICT;
CREATE TABLE IF NOT EXISTS outcome (    -- how far an assignment came; earlier releases have no such rows
    assignment TEXT PRIMARY KEY,
    stage INTEGER NOT NULL,             -- protocol.catch_up.Stage
    members TEXT NOT NULL,              -- JSON: the clients in the sum that this site helped to unmask
    lost INTEGER NOT NULL DEFAULT 0     -- 1: a restored coordinator has lost it
) STRICT;
CREATE TABLE IF NOT EXISTS standing (   -- single values of `Memory`
    name TEXT PRIMARY KEY,
    value ANY NOT NULL
) STRICT;
CREATE TABLE IF NOT EXISTS released (   -- of share_results = "ask"
    model TEXT PRIMARY KEY,             -- SHA-256 of a model whose evaluations may name this site's metrics
    at TEXT NOT NULL
) STRICT;
CREATE TABLE IF NOT EXISTS offer (      -- task code that a run has offered: see `clients.offers`
    sha256 TEXT PRIMARY KEY,
    task TEXT NOT NULL,
    author TEXT NOT NULL,
    purpose TEXT NOT NULL,
    at TEXT NOT NULL,
    is_open INTEGER NOT NULL,           -- 1: a run offered it at the last contact
    content TEXT NOT NULL               -- JSON: protocol.offers.Offer
) STRICT;
CREATE TABLE IF NOT EXISTS offer_decision (
    id INTEGER PRIMARY KEY,
    sha256 TEXT NOT NULL,
    state TEXT NOT NULL CHECK (state IN ('waiting', 'accepted', 'denied')),
    reviewer TEXT NOT NULL,             -- the trusted site that it follows; empty for this site's staff
    at TEXT NOT NULL,
    checked TEXT                        -- JSON: the check after an acceptance
) STRICT;
CREATE INDEX IF NOT EXISTS decision_by_offer ON offer_decision (sha256);
CREATE TABLE IF NOT EXISTS offer_arguments (
    decision INTEGER PRIMARY KEY,       -- an acceptance in offer_decision
    names TEXT NOT NULL                 -- JSON: the script's arguments that it has opened
) STRICT;
CREATE TABLE IF NOT EXISTS installed_code ( -- a copy of an installed task's files: see `clients.offers.kept_code`
    task TEXT NOT NULL,
    code TEXT NOT NULL,                 -- SHA256:Class, as runs name it
    sha256 TEXT NOT NULL,               -- of its row in offer
    PRIMARY KEY (task, code)
) STRICT;
CREATE TABLE IF NOT EXISTS trained (    -- how this site has trained a run, from a round on
    run TEXT NOT NULL,
    round INTEGER NOT NULL,
    task TEXT NOT NULL,
    code TEXT NOT NULL,
    options TEXT NOT NULL,              -- JSON: those of the site and of the run; its reference; its loaded files
    examples INTEGER NOT NULL,
    PRIMARY KEY (run, round)
) STRICT;
CREATE TABLE IF NOT EXISTS loaded_file ( -- a module or settings file with which a script has trained
    name TEXT NOT NULL,                 -- its path from the script's folder
    digest TEXT NOT NULL,
    first_use TEXT NOT NULL,            -- what the coordinator knows this content as
    content BLOB NOT NULL,
    PRIMARY KEY (name, digest)
) STRICT;
CREATE TABLE IF NOT EXISTS row_set (    -- rows that this site's runs have used: see `clients.site.trained_rows`
    digest TEXT PRIMARY KEY,
    examples INTEGER NOT NULL,
    hashes BLOB NOT NULL                -- empty if the rows were only counted
) STRICT;
CREATE TABLE IF NOT EXISTS data_name (  -- what the coordinator knows a row_set as
    digest TEXT PRIMARY KEY,
    first_run TEXT NOT NULL,
    number INTEGER NOT NULL             -- among the sets that this run was the first to use
) STRICT;
CREATE TABLE IF NOT EXISTS summed_columns ( -- of a task's shared values: see `engine.shared.earlier_columns`
    task TEXT PRIMARY KEY,
    columns TEXT NOT NULL               -- JSON; empty if they are too many
) STRICT;
CREATE TABLE IF NOT EXISTS row_owners ( -- the people of a row_set, if its task knows them
    digest TEXT PRIMARY KEY,
    owners BLOB NOT NULL                -- a keyed hash for each row
) STRICT;
CREATE TABLE IF NOT EXISTS used_rows (
    run TEXT NOT NULL,
    task TEXT NOT NULL,
    split TEXT NOT NULL,
    digest TEXT NOT NULL,               -- of its row in row_set
    left_out TEXT NOT NULL,             -- JSON: the places of the site's other rows
    protection TEXT NOT NULL,           -- a `Protection`
    PRIMARY KEY (run, split, digest)
) STRICT;
"""

_HAS_RUN_ROWS = "SELECT 1 FROM sqlite_schema WHERE name = 'run_rows'"  # a table of release 0.7.0
_MOVE_RUN_ROWS = """
INSERT INTO used_rows
SELECT run, coalesce((SELECT task FROM trained WHERE trained.run = run_rows.run), ''), 'train', digest, left_out,
    CASE WHEN NOT is_protected THEN 'none' WHEN length(hashes) THEN 'hashed' ELSE 'counted' END
FROM run_rows JOIN row_set USING (digest) ORDER BY run_rows.rowid
"""


class RecordFile:
    """A connection that any thread may use. The file is created with the first entry."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._lock = threading.RLock()
        self._sql: sqlite3.Connection | None = None
        self._closed = False

    def close(self) -> None:
        """Close the file. After this, nothing can be recorded, so a thread that still works sends nothing."""
        with self._lock:
            self._closed = True
            if self._sql is not None:
                self._sql.close()
                self._sql = None

    def version(self) -> tuple[int, ...]:
        """Return a value that changes with each entry by any process, so that a page knows when to read again."""
        if not self.path.exists():
            return ()
        with self._connection() as sql:
            return sql.execute("PRAGMA data_version").fetchone()[0], sql.total_changes

    def parse_assignment(self, text: str) -> Assignment:
        """Return a stored assignment. Raises OperatorError if it can't be read."""
        try:
            return Assignment.model_validate_json(text)
        except ValidationError as error:
            raise OperatorError(f"{self.path} is from a newer release, or damaged: {error}") from None

    def read(self, query: str, *values: object) -> list[tuple[Any, ...]]:
        """Return the rows of a query. If the file does not exist yet, there are none, and it is not created."""
        if not self.path.exists():
            return []
        with self._connection() as sql:
            return sql.execute(query, values).fetchall()

    @contextmanager
    def write(self, *, durable: bool = True) -> Generator[sqlite3.Connection]:
        """Run one transaction. If it is `durable`, it survives a power loss once the block has ended."""
        with self._connection() as sql:
            sql.execute(f"PRAGMA synchronous = {'FULL' if durable else 'NORMAL'}")
            sql.execute("BEGIN IMMEDIATE")
            with sql:
                yield sql

    @contextmanager
    def _connection(self) -> Generator[sqlite3.Connection]:
        """Lock the connection for the block. The first use opens the file, makes it private, and creates its tables.

        Raises:
            Unavailable: The record was closed.
            StorageFull: The disk is full, or a write to it failed.
            OperatorError: SQLite can't use the file for another reason.
        """
        with self._lock:
            if self._closed:
                raise Unavailable("the agent is stopping")
            try:
                if self._sql is None:
                    self._sql = sqlite3.connect(self.path, timeout=30, isolation_level=None, check_same_thread=False)
                    self.path.chmod(0o600)
                    self._sql.execute("PRAGMA journal_mode = WAL")
                    self._sql.executescript(_TABLES)
                    _migrate(self._sql)
                yield self._sql
            except sqlite3.Error as error:
                if error.sqlite_errorcode in (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_WRITE):
                    self._reuse_space()
                    raise StorageFull(
                        f"the disk is full: nothing is sent until it can be recorded in {self.path}", record=True
                    ) from None
                raise OperatorError(
                    f"{self.path}, this site's record of what leaves it, cannot be used: {error}. Restore it, or "
                    "move it away to start a new one"
                ) from None

    def _reuse_space(self) -> None:
        """Let further writes overwrite SQLite's log instead of extending it, so that a full site can still say so."""
        with suppress(OSError, sqlite3.Error):
            self.path.with_name(RESERVE_FILE).unlink(missing_ok=True)  # the log's pages move to the main file
            if self._sql is not None:
                self._sql.execute("PRAGMA wal_checkpoint(PASSIVE)")


def _migrate(sql: sqlite3.Connection) -> None:
    if not sql.execute(_HAS_RUN_ROWS).fetchall():
        return
    sql.execute("BEGIN IMMEDIATE")
    with sql:
        if sql.execute(_HAS_RUN_ROWS).fetchall():  # another process may have been first
            sql.execute(_MOVE_RUN_ROWS)
            sql.execute("DROP TABLE run_rows")


def utc_now() -> str:
    """Return the current time as the record stores it."""
    return datetime.now(UTC).isoformat(timespec="seconds")
