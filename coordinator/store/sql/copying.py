"""Copying a database, SQLite or PostgreSQL, to a SQLite file and back, without the tools of a database server."""

import sqlite3
from contextlib import closing
from pathlib import Path

from sqlalchemy import JSON, Connection, Engine, MetaData, Table, create_engine, func, insert, select, text
from sqlalchemy.pool import NullPool

from .migrate import current, migrate

BATCH_ROWS = 1_000  # rows in memory at a time


def copy_to_file(engine: Engine, to: Path) -> None:
    """Write a snapshot of the database, with its schema, to a new SQLite file. Others may write meanwhile."""
    if engine.dialect.name == "sqlite":
        with closing(sqlite3.connect(engine.url.database or "", timeout=30)) as connection:
            connection.execute("VACUUM INTO ?", (str(to),))
        return

    file_engine = create_engine(f"sqlite:///{to}", poolclass=NullPool)
    migrate(file_engine, to=current(engine))
    snapshot_engine = engine.execution_options(isolation_level="REPEATABLE READ")
    with snapshot_engine.connect() as source, file_engine.begin() as target:
        _copy_rows(source, target)


def copy_from_file(source: Path, engine: Engine) -> None:
    """Fill a database that has no tables yet with the schema and rows of a SQLite file."""
    file_engine = create_engine(f"sqlite:///{source}")
    migrate(engine, to=current(file_engine))
    with file_engine.connect() as file_connection, engine.begin() as target:
        _copy_rows(file_connection, target)
        if engine.dialect.name == "postgresql":
            for table in _reflect_tables(target):
                _advance_id_sequence(target, table)
    file_engine.dispose()


def _copy_rows(source: Connection, target: Connection) -> None:
    """Replace all rows of the target by those of the source, which has the same schema."""
    source_tables = {table.name: table for table in _reflect_tables(source)}
    target_tables = _reflect_tables(target)

    for table in reversed(target_tables):  # some have rows from the migrations
        target.execute(table.delete())

    for table in target_tables:
        source_rows = source.execution_options(yield_per=BATCH_ROWS).execute(select(source_tables[table.name]))
        for batch in source_rows.partitions():
            target.execute(insert(table), [dict(row._mapping) for row in batch])  # pyright: ignore[reportPrivateUsage]


def _reflect_tables(connection: Connection) -> list[Table]:
    """Return the tables as the database has them, which may be older than this release.

    A table comes before those whose foreign keys reference it.
    """
    metadata = MetaData()
    metadata.reflect(connection)
    for table in metadata.sorted_tables:
        for column in table.columns:
            if isinstance(column.type, JSON):
                column.type = JSON(none_as_null=bool(column.nullable))  # else NULL becomes JSON's null
    return metadata.sorted_tables


def _advance_id_sequence(connection: Connection, table: Table) -> None:
    """Make the PostgreSQL sequence of a table's primary key, if it has one, continue after the copied ids."""
    if len(table.primary_key) != 1:
        return
    (column,) = table.primary_key

    names = {"table": f'"{table.name}"', "column": column.name}
    sequence = connection.execute(text("SELECT pg_get_serial_sequence(:table, :column)"), names).scalar_one()
    highest = connection.scalar(select(func.max(column))) if sequence else None
    if highest is not None:
        connection.execute(text("SELECT setval(:sequence, :highest)"), {"sequence": sequence, "highest": highest})
