"""Copies of a database as a SQLite file, of PostgreSQL too, and the way back: no tools of a server are needed."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

from sqlalchemy import JSON, Connection, Engine, MetaData, Table, create_engine, func, insert, select, text
from sqlalchemy.pool import NullPool

from .migrate import current, migrate

ROWS = 1_000  # in memory at a time


def copy_to_file(engine: Engine, to: Path) -> None:
    """Write the database as of one moment, with its schema, to a new SQLite file; others may go on writing."""
    if engine.dialect.name == "sqlite":
        with closing(sqlite3.connect(engine.url.database or "", timeout=30)) as connection:
            connection.execute("VACUUM INTO ?", (str(to),))
        return
    target = create_engine(f"sqlite:///{to}", poolclass=NullPool)
    migrate(target, to=current(engine))
    with engine.execution_options(isolation_level="REPEATABLE READ").connect() as source, target.begin() as file:
        _copy_rows(source, file)


def copy_from_file(source: Path, engine: Engine) -> None:
    """Fill a database that has no tables yet with a file's rows."""
    file = create_engine(f"sqlite:///{source}")
    migrate(engine, to=current(file))
    with file.connect() as rows, engine.begin() as target:
        _copy_rows(rows, target)
        for table in _tables(target) if engine.dialect.name == "postgresql" else ():
            _continue_ids(target, table)
    file.dispose()


def _copy_rows(source: Connection, target: Connection) -> None:
    theirs = {table.name: table for table in _tables(source)}
    ours = _tables(target)
    for table in reversed(ours):  # some have rows from the migrations
        target.execute(table.delete())
    for table in ours:
        for rows in source.execution_options(yield_per=ROWS).execute(select(theirs[table.name])).partitions():
            target.execute(insert(table), [dict(row._mapping) for row in rows])  # pyright: ignore[reportPrivateUsage]


def _tables(connection: Connection) -> list[Table]:
    """The tables as the database has them, which may be older than this release; those that others name come first."""
    metadata = MetaData()
    metadata.reflect(connection)
    for table in metadata.sorted_tables:
        for column in table.columns:
            if isinstance(column.type, JSON):
                column.type = JSON(none_as_null=bool(column.nullable))  # else NULL becomes JSON's null
    return metadata.sorted_tables


def _continue_ids(connection: Connection, table: Table) -> None:
    """Let a sequence go on behind the ids that were copied."""
    for column in table.primary_key if len(table.primary_key) == 1 else ():
        names = {"table": f'"{table.name}"', "column": column.name}
        found = connection.execute(text("SELECT pg_get_serial_sequence(:table, :column)"), names).scalar_one()
        highest = connection.scalar(select(func.max(column))) if found else None
        if highest is not None:
            connection.execute(text("SELECT setval(:sequence, :highest)"), {"sequence": found, "highest": highest})
