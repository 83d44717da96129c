"""The database under the store: SQLite in WAL mode, or PostgreSQL by URL, with one durable write at a time.

With the defaults of SQLAlchemy and PostgreSQL, a transaction can decide on rows that another one is changing. Here a
write transaction holds a lock from its first statement: SQLite's write lock, or an advisory lock of PostgreSQL. Almost
every write needs it anyway to append to the event log. Taking it first costs a round of 1,000 agents about 5 % more CPU
time, SERIALIZABLE with retries 50 %; row locks cost less, but each new method could forget one.
"""

from __future__ import annotations

import re
import sqlite3
import threading
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

from sqlalchemy import Connection, Executable, Row, insert, text
from sqlalchemy.exc import DBAPIError, InterfaceError, OperationalError
from sqlalchemy.exc import TimeoutError as PoolTimeout

from murmur.protocol.errors import Unavailable

from .. import tables
from .engine import open_engine
from .group_commit import GroupCommit

PASSING = ("locked", "busy", "full", "disk I/O", "unable to open", "readonly")  # errors that may be temporary
WRITE_LOCK = 0x6D75726D7572  # "murmur"; an arbitrary number that no other lock uses


class _Together(threading.local):
    """A thread's state within `Database.together`."""

    reader: Connection | None = None
    callbacks: list[Callable[[], None]] | None = None


class Database:
    """Transactions. `on_commit` is called with the newest event id after each commit that appended events."""

    def __init__(self, url: str, *, clock: Callable[[], float]) -> None:
        self.clock = clock
        self.on_commit: Callable[[int], None] = lambda newest: None
        self.failpoint: Callable[[str], None] = lambda name: None  # crash tests end the process here
        self.engine = open_engine(url)
        self.shared = self.engine.dialect.name == "postgresql"  # other coordinators may write to it, too
        self._writer = self.engine.execution_options(murmur_write=True)
        self._reader = self.engine  # SQLite's transactions always have a consistent view
        self._single = self._urgent = self.engine.execution_options(murmur_single=True)
        if self.shared:
            self._reader = self.engine.execution_options(isolation_level="REPEATABLE READ")
            self._single = self.engine.execution_options(isolation_level="AUTOCOMMIT")
            self._urgent = open_engine(url).execution_options(isolation_level="AUTOCOMMIT")
        self._together = _Together()
        self._group = None if self.shared else GroupCommit(self._writer)

    def now(self) -> float:
        """The database server's time, the same for coordinators on several machines; with SQLite, this machine's."""
        if not self.shared:
            return time.time()
        with self.read() as connection:
            return float(connection.exec_driver_sql("SELECT extract(epoch FROM clock_timestamp())").scalar_one())

    @contextmanager
    def read(self) -> Generator[Connection]:
        """A consistent, read-only view. Raises Unavailable if the database can't be reached."""
        with _in_words(), self._reader.connect() as connection:
            yield connection

    def ask(self, query: Executable, values: Mapping[str, Any]) -> Sequence[Row[Any]]:
        """The rows of a single query; cheaper than `read`."""
        reader = self._together.reader
        with _in_words(), self._single.connect() if reader is None else nullcontext(reader) as connection:
            return connection.execute(query, values).all()

    def at_once(self, statement: Executable) -> Any:
        """The first value from a statement that queues neither for the write lock nor for the requests' connections."""
        with _in_words(), self._urgent.connect() as connection:
            return connection.scalar(statement)

    @contextmanager
    def write(self, *, durable: bool = True) -> Generator[Transaction]:
        """A transaction. It is rolled back if the block raises, and on disk when the block returns.

        durable: False for data that may be lost in a power loss; does not wait for the disk. On PostgreSQL, such
        transactions run in parallel with others, so they must not make decisions based on what they read.
        """
        with _in_words(), self._connected(durable) as connection:
            transaction = Transaction(connection, self.clock(), alone=durable or not self.shared)
            yield transaction
            self.failpoint("before commit")
        self.failpoint("after commit")
        if transaction.newest_event:
            self.after_commit(partial(self.on_commit, transaction.newest_event))

    @contextmanager
    def together(self, asked_at: float) -> Generator[None]:
        """Let this thread's writes to SQLite share a commit: they are on disk only when this block has ended.

        Until then, reads may not see them, and their results must not leave the process.
        asked_at: the monotonic time since which they wait.
        """
        assert self._group is not None, "only SQLite has a group commit"
        callbacks = list[Callable[[], None]]()
        with _in_words(), self._single.connect() as reader:
            self._together.reader = reader
            self._together.callbacks = callbacks
            try:
                with self._group.together(asked_at):
                    yield
            finally:
                self._together.reader = self._together.callbacks = None
                for callback in callbacks:
                    callback()

    def after_commit(self, wake: Callable[[], None]) -> None:
        """Call `wake` when others can read this thread's writes: now, or at the end of `together`."""
        if self._together.callbacks is None:
            wake()
        else:
            self._together.callbacks.append(wake)

    @contextmanager
    def _connected(self, durable: bool) -> Generator[Connection]:
        if self._group is not None:
            with self._group.join(durable=durable) as connection:
                yield connection
            return
        with self._writer.begin() as connection:
            if durable:
                _lock(connection)
            else:
                connection.exec_driver_sql("SET LOCAL synchronous_commit TO off")
            yield connection

    def close(self) -> None:
        if self._group is not None:
            self._group.close()
        self.engine.dispose()
        self._urgent.dispose()


@contextmanager
def _in_words() -> Generator[None]:
    """Convert errors of an unreachable, locked, read-only or busy database to Unavailable."""
    try:
        yield
    except PoolTimeout:
        raise Unavailable("all connections to the database are in use; try again") from None
    except DBAPIError as error:
        if not _passes(error):
            raise
        raise Unavailable(f"the database is unavailable: {_cause(error)}") from error


def _cause(error: DBAPIError) -> str:
    """The driver's reason without hosts, users and advice, because anyone who sends a request gets it."""
    reason = str(error.orig).partition("\n")[0].rpartition("failed: ")[2]
    return re.sub(r""" (["']).*?\1""", "", reason)


def _passes(error: DBAPIError) -> bool:
    if isinstance(error.orig, sqlite3.Error):
        return isinstance(error, OperationalError) and any(word in str(error.orig) for word in PASSING)
    return isinstance(error, OperationalError | InterfaceError) or error.connection_invalidated


class Transaction:
    """A write transaction, its constant time `now`, and its new events."""

    def __init__(self, connection: Connection, now: float, *, alone: bool) -> None:
        self.execute = connection.execute
        self.scalar = connection.scalar
        self.now = now
        self.newest_event = 0
        self._alone = alone

    def append(self, kind: str, run: str | None = None, **data: Any) -> None:
        """Append to the event log, if and only if the transaction commits.

        Ids come from a sequence before the commit. Only one transaction appends at a time, so readers never see an
        event before an earlier one, which they would then miss.
        """
        assert self._alone, "only durable transactions append to the event log"
        row = {"at": self.now, "run": run, "kind": kind, "data": data}
        self.newest_event = int(self.scalar(_APPENDED, row) or 0)

    def append_each(self, kind: str, entries: Sequence[Mapping[str, Any]]) -> None:
        """Like `append` for each entry, with two statements for all."""
        if earlier := [{"at": self.now, "run": None, "kind": kind, "data": data} for data in entries[:-1]]:
            self.execute(insert(tables.event), earlier)
        self.append(kind, **entries[-1])


def _lock(connection: Connection) -> None:
    """Wait until no other durable transaction is open in this PostgreSQL database."""
    connection.execute(text("SELECT pg_advisory_xact_lock(:key)"), {"key": WRITE_LOCK})


_APPENDED = insert(tables.event).returning(tables.event.c.id)
