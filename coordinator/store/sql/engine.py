"""SQLAlchemy engines for SQLite and PostgreSQL, with this coordinator's connection settings."""

import sqlite3
import time
from pathlib import Path
from typing import Any, NamedTuple

from sqlalchemy import Connection, Engine, ExceptionContext, create_engine, event, func, select
from sqlalchemy.engine import URL, make_url
from sqlalchemy.exc import OperationalError

from murmur.protocol.errors import OperatorError

BUSY_S = 5  # timeout for the write lock of another process, such as a backup
MIN_SQLITE_VERSION = (3, 37)
START_S = 30  # for a server that starts at the same time as this process
POOL_S = 10  # timeout for a free connection
# libpq's settings, unless the URL has others: the system's defaults would take hours to detect a lost server.
TIMEOUTS = {
    "connect_timeout": 5,
    "keepalives_idle": 10,
    "keepalives_interval": 5,
    "keepalives_count": 2,
    "tcp_user_timeout": 15_000,
}
FROZEN_S = 10  # a process that is suspended for so long during a write is disconnected
SESSION = f"SET idle_in_transaction_session_timeout = '{FROZEN_S}s'; SET lock_timeout = '{2 * FROZEN_S}s'"
READ_ONLY = "25006"  # PostgreSQL's error for writing to a standby


def open_engine(url: str) -> Engine:
    """Return an engine for the URL. Raises OperatorError for an unsupported database or a SQLite that is too old."""
    parsed = make_url(url)
    if parsed.get_backend_name() == "postgresql":
        return _postgres_engine(parsed.set(drivername="postgresql+psycopg"))
    if parsed.get_backend_name() != "sqlite":
        raise OperatorError(f"{parsed.get_backend_name()} is not supported: use a sqlite:/// or postgresql:// URL")
    if problem := sqlite_version_problem():
        raise OperatorError(f"{problem.cause}: {problem.remedy}")
    return _sqlite_engine(parsed)


def wait_for_server(engine: Engine) -> None:
    """Wait until PostgreSQL accepts a connection. For SQLite, return immediately.

    Raises:
        OperatorError: Authentication failed, the server accepted no connection within `START_S` seconds, or a pooler
            in front of it does not keep sessions.
    """
    deadline = time.monotonic() + START_S
    if engine.dialect.name != "postgresql":
        return

    while True:
        try:
            _require_sessions(engine)
            return
        except OperationalError as error:
            reason = str(error.orig).splitlines()[0]
            is_refused = "authentication failed" in reason or "no password supplied" in reason
            if is_refused or time.monotonic() >= deadline:
                raise OperatorError(
                    f"cannot connect to the database: {reason}. Start it, or correct MURMUR_DATABASE and its password"
                ) from None
            time.sleep(1)


class VersionProblem(NamedTuple):
    cause: str
    remedy: str


def sqlite_version_problem() -> VersionProblem | None:
    """Return why this Python's SQLite can't be used, or None if it can."""
    if sqlite3.sqlite_version_info >= MIN_SQLITE_VERSION:
        return None
    major, minor = MIN_SQLITE_VERSION
    return VersionProblem(
        cause=f"this Python has SQLite {sqlite3.sqlite_version}, {major}.{minor} or newer is needed",
        remedy="use a Python that brings its own, as those of uv and conda do, or PostgreSQL (--database)",
    )


def _require_sessions(engine: Engine) -> None:
    """Raise OperatorError unless each connection has its own server process, which LISTEN and `SESSION` need.

    A pooler in transaction mode either reuses the process that was freed last, so that two connections share it, or
    rotates its processes, so that one connection has several.
    """
    process_id = select(func.pg_backend_pid())
    autocommit = engine.execution_options(isolation_level="AUTOCOMMIT")
    with autocommit.connect() as first, autocommit.connect() as second:
        # Fewer than five queries each, after which psycopg would prepare the statement.
        first_ids = {first.scalar(process_id) for _ in range(4)}
        second_ids = {second.scalar(process_id) for _ in range(4)}

    if len(first_ids) > 1 or len(second_ids) > 1 or first_ids == second_ids:
        raise OperatorError(
            "the database is behind a pooler in transaction or statement mode, but Murmur needs sessions: "
            "set pool_mode = session in PgBouncer, or put PostgreSQL's own address into MURMUR_DATABASE"
        )


def _postgres_engine(url: URL) -> Engine:
    """Return a PostgreSQL engine that detects a lost server quickly and reconnects after a failover."""
    timeouts = {name: value for name, value in TIMEOUTS.items() if name not in url.query}
    engine = create_engine(
        url, pool_size=20, max_overflow=20, pool_timeout=POOL_S, pool_pre_ping=True, connect_args=timeouts
    )

    @event.listens_for(engine, "connect")
    def _configure_connection(connection: Any, _record: Any) -> None:
        connection.autocommit = True  # a rollback would undo them
        connection.execute(SESSION)
        connection.autocommit = False

    @event.listens_for(engine, "handle_error")
    def _disconnect_from_standby(context: ExceptionContext) -> None:
        if getattr(context.original_exception, "sqlstate", None) == READ_ONLY:
            context.is_disconnect = True  # reconnect, because there may be a new primary

    _ = (_configure_connection, _disconnect_from_standby)  # otherwise the type checker reports the listeners as unused
    return engine


def _sqlite_engine(url: URL) -> Engine:
    """Return an engine for a SQLite file in WAL mode, and create the file's folder.

    Execution options decide how a transaction begins: `murmur_write` takes the write lock immediately, and
    `murmur_single` begins none, for a single statement.
    """
    if url.database:
        Path(url.database).parent.mkdir(parents=True, exist_ok=True)
    options = {"timeout": BUSY_S, "check_same_thread": False}
    engine = create_engine(url, pool_size=20, max_overflow=40, pool_timeout=POOL_S, connect_args=options)

    @event.listens_for(engine, "connect")
    def _configure_connection(connection: Any, _record: Any) -> None:
        connection.isolation_level = None  # SQLAlchemy's "begin" below starts transactions, not the driver
        for pragma in ("journal_mode=WAL", "synchronous=FULL", f"busy_timeout={BUSY_S * 1000}", "foreign_keys=ON"):
            connection.execute(f"PRAGMA {pragma}")

    @event.listens_for(engine, "begin")
    def _begin(connection: Connection) -> None:
        options = connection.get_execution_options()
        if not options.get("murmur_single"):  # one statement has a consistent view by itself
            connection.exec_driver_sql("BEGIN IMMEDIATE" if options.get("murmur_write") else "BEGIN")

    _ = (_configure_connection, _begin)  # otherwise the type checker reports the listeners as unused
    return engine
