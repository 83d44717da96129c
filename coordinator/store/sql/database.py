"""The database under the store: SQLite in WAL mode, or PostgreSQL by URL, with one durable write at a time.

With the defaults of SQLAlchemy and PostgreSQL, a transaction can decide on rows that another one is changing. Here a
write transaction holds a lock from its first statement: SQLite's write lock, or an advisory lock of PostgreSQL. Almost
every write needs it anyway to append to the event log. Taking it first costs a round of 1,000 agents about 5 % more CPU
time, SERIALIZABLE with retries 50 %; row locks cost less, but each new method could forget one.
"""

import logging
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
from .frozen_sessions import LOCK_TIMEOUT, end_frozen_sessions
from .group_commit import GroupCommit

log = logging.getLogger(__name__)

TEMPORARY_ERRORS = ("locked", "busy", "full", "disk I/O", "unable to open", "readonly")  # in SQLite's messages
WRITE_LOCK = 0x6D75726D7572  # "murmur"; an arbitrary number that no other lock uses


class _Together(threading.local):
    """A thread's state within `Database.together`."""

    reader: Connection | None = None
    callbacks: list[Callable[[], None]] | None = None


class Database:
    """The source of read and write transactions.

    Attributes:
        clock: Returns the current time in seconds since 1970.
        on_commit: Called with the newest event id after each commit that appended events.
        shared: Whether other coordinators may write to the database, which is so for PostgreSQL.
    """

    def __init__(self, url: str, *, clock: Callable[[], float]) -> None:
        """Prepare one engine for each kind of access: writes, consistent reads, single statements and urgent ones.

        The options `murmur_write` and `murmur_single` decide how a SQLite transaction begins: with the write lock, or
        not at all. PostgreSQL uses isolation levels instead.
        """
        self.clock = clock
        self.on_commit: Callable[[int], None] = lambda newest: None
        self.failpoint: Callable[[str], None] = lambda name: None  # crash tests end the process here

        self.engine = open_engine(url)
        self.shared = self.engine.dialect.name == "postgresql"  # other coordinators may write to it, too
        self._writer = self.engine.execution_options(murmur_write=True)
        self._reader = self.engine  # SQLite's transactions always have a consistent view
        self._single_statement = self._urgent = self.engine.execution_options(murmur_single=True)
        if self.shared:
            self._reader = self.engine.execution_options(isolation_level="REPEATABLE READ")
            self._single_statement = self.engine.execution_options(isolation_level="AUTOCOMMIT")
            self._urgent = open_engine(url).execution_options(isolation_level="AUTOCOMMIT")  # has its own pool

        self._together = _Together()
        self._group_commit = None if self.shared else GroupCommit(self._writer)

    def now(self) -> float:
        """Return the database server's time, which all coordinators share; with SQLite, this machine's time."""
        if not self.shared:
            return time.time()
        with self.read() as connection:
            return float(connection.exec_driver_sql("SELECT extract(epoch FROM clock_timestamp())").scalar_one())

    @contextmanager
    def read(self) -> Generator[Connection]:
        """Open a consistent, read-only view. Raises Unavailable if the database can't be reached."""
        with _translate_errors(), self._reader.connect() as connection:
            yield connection

    def ask(self, query: Executable, values: Mapping[str, Any]) -> Sequence[Row[Any]]:
        """Return the rows of a single query. This is cheaper than `read`, because it opens no transaction."""
        open_reader = self._together.reader
        with _translate_errors():
            reader = self._single_statement.connect() if open_reader is None else nullcontext(open_reader)
            with reader as connection:
                return connection.execute(query, values).all()

    def scalar_without_queuing(self, statement: Executable) -> Any:
        """Execute a statement and return its first value, without queuing for the write lock or the requests' pool."""
        with _translate_errors(), self._urgent.connect() as connection:
            return connection.scalar(statement)

    @contextmanager
    def write(self, *, durable: bool = True) -> Generator[Transaction]:
        """Open a write transaction. It is rolled back if the block raises, and on disk when the block returns.

        Args:
            durable: False for data that may be lost in a power loss; the commit then does not wait for the disk. On
                PostgreSQL, such transactions run in parallel with others, so they must not make decisions based on
                what they read.

        Raises:
            Unavailable: The database is unreachable, locked, read-only or busy.
        """
        with _translate_errors(), self._begin_write(durable) as connection:
            transaction = Transaction(connection, self.clock(), exclusive=durable or not self.shared)
            yield transaction
            self.failpoint("before commit")
        self.failpoint("after commit")

        if transaction.newest_event:
            self.after_commit(partial(self.on_commit, transaction.newest_event))

    @contextmanager
    def together(self, asked_at: float) -> Generator[None]:
        """Let this thread's writes to SQLite share a commit: they are on disk only when this block has ended.

        Until then, reads may not see them, and their results must not leave the process. Within the block, `ask`
        reuses one connection, and the callbacks of `after_commit` are postponed to its end.

        Args:
            asked_at: The monotonic time since which these writes have been waiting.
        """
        assert self._group_commit is not None, "only SQLite has a group commit"
        callbacks = list[Callable[[], None]]()
        with _translate_errors(), self._single_statement.connect() as reader:
            self._together.reader = reader
            self._together.callbacks = callbacks
            try:
                with self._group_commit.together(asked_at):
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
    def _begin_write(self, durable: bool) -> Generator[Connection]:
        """Yield a connection in a write transaction: through SQLite's group commit, or directly on PostgreSQL."""
        if self._group_commit is not None:
            with self._group_commit.join(durable=durable) as connection:
                yield connection
            return

        with self._ending_frozen_sessions(), self._writer.begin() as connection:
            if durable:
                _take_write_lock(connection)
            else:
                connection.exec_driver_sql("SET LOCAL synchronous_commit TO off")
            yield connection

    @contextmanager
    def _ending_frozen_sessions(self) -> Generator[None]:
        """If the block times out on a lock, disconnect frozen coordinators, so that the next write succeeds."""
        try:
            yield
        except OperationalError as error:
            is_lock_timeout = getattr(error.orig, "sqlstate", None) == LOCK_TIMEOUT
            if is_lock_timeout and (sessions := self.scalar_without_queuing(end_frozen_sessions(WRITE_LOCK))):
                log.warning("disconnected a coordinator that froze during a write", extra={"sessions": sessions})
            raise

    def close(self) -> None:
        if self._group_commit is not None:
            self._group_commit.close()
        self.engine.dispose()
        self._urgent.dispose()


@contextmanager
def _translate_errors() -> Generator[None]:
    """Convert errors of an unreachable, locked, read-only or busy database to Unavailable."""
    try:
        yield
    except PoolTimeout:
        raise Unavailable("all connections to the database are in use; try again") from None
    except DBAPIError as error:
        if not _is_temporary(error):
            raise
        raise Unavailable(f"the database is unavailable: {_public_reason(error)}") from error


def _public_reason(error: DBAPIError) -> str:
    """Return the driver's reason without hosts, users and advice, because anyone who sends a request gets it."""
    first_line = str(error.orig).partition("\n")[0]
    reason = first_line.rpartition("failed: ")[2]
    return re.sub(r""" (["']).*?\1""", "", reason)  # hosts and users are in quotes


def _is_temporary(error: DBAPIError) -> bool:
    """Return whether an error comes from the database's condition, so that a later try may succeed."""
    if isinstance(error.orig, sqlite3.Error):
        return isinstance(error, OperationalError) and any(word in str(error.orig) for word in TEMPORARY_ERRORS)
    return isinstance(error, OperationalError | InterfaceError) or error.connection_invalidated


class Transaction:
    """A write transaction.

    Attributes:
        now: The time at which it began, which all of its rows and events get.
        newest_event: The id of the last event that it appended, or 0.
    """

    def __init__(self, connection: Connection, now: float, *, exclusive: bool) -> None:
        self.execute = connection.execute
        self.scalar = connection.scalar
        self.now = now
        self.newest_event = 0
        self._exclusive = exclusive  # no other transaction that may append events runs at the same time

    def append_event(self, kind: str, run: str | None = None, **data: Any) -> None:
        """Append to the event log, if and only if the transaction commits.

        Ids come from a sequence before the commit. Only one transaction appends at a time, so readers never see an
        event before an earlier one, which they would then miss.
        """
        assert self._exclusive, "only durable transactions append to the event log"
        row = {"at": self.now, "run": run, "kind": kind, "data": data}
        self.newest_event = int(self.scalar(_INSERT_EVENT, row) or 0)

    def append_events(self, kind: str, entries: Sequence[Mapping[str, Any]]) -> None:
        """Append an event without a run for each entry, using two statements for all. There must be at least one."""
        all_but_last = [{"at": self.now, "run": None, "kind": kind, "data": entry} for entry in entries[:-1]]
        if all_but_last:
            self.execute(insert(tables.event), all_but_last)
        self.append_event(kind, **entries[-1])


def _take_write_lock(connection: Connection) -> None:
    """Wait until no other durable transaction is open in this PostgreSQL database."""
    connection.execute(text("SELECT pg_advisory_xact_lock(:key)"), {"key": WRITE_LOCK})


_INSERT_EVENT = insert(tables.event).returning(tables.event.c.id)
