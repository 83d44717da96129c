"""Parquet files, whose values have types of their own."""

from __future__ import annotations

import glob
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path

from murmur.protocol.errors import OperatorError

from ..grid import Grid, Row
from .limits import check_shape
from .workbook import text

ROWS = 10_000  # that are fetched at a time
_CASTS = {  # a FLOAT of 99.9 is not 99.90000153; duckdb 1.4 needs pytz for times with a zone
    "FLOAT": "#{}::VARCHAR::DOUBLE",
    "TIMESTAMP WITH TIME ZONE": "#{}::VARCHAR",
}


def parquet_grids(path: Path, _sheet: str) -> list[Grid]:
    """The file's one table."""
    with open_parquet(path, at_once=True) as rows:
        return [Grid(rows=[*rows], described="Parquet", header=0)]


@contextmanager
def open_parquet(path: Path, *, at_once: bool = False) -> Generator[Iterator[Row]]:
    """The rows as text, the column names first. Raises OperatorError if the file can't be read."""
    try:
        import duckdb
    except ImportError:
        raise OperatorError(
            "reading Parquet files needs duckdb: pip install duckdb, or save the table as CSV"
        ) from None
    with duckdb.connect(config={"autoinstall_known_extensions": False}) as connection:  # it downloads nothing
        try:

            def select(what: str, limit: str = "") -> duckdb.DuckDBPyConnection:
                query = f"SELECT {what} FROM read_parquet($path, hive_partitioning = false) {limit}"
                return connection.execute(query, {"path": glob.escape(str(path.absolute()))})

            columns = [(column[0], str(column[1])) for column in select("*", "LIMIT 0").description or ()]
            check_shape(path.name, select("count(*)").fetchall()[0][0] if at_once else 0, len(columns))
            result = select(", ".join(_CASTS.get(kind, "#{}").format(n) for n, (_, kind) in enumerate(columns, 1)))

            def rows() -> Iterator[Row]:
                yield [name for name, _ in columns]
                while some := result.fetchmany(ROWS):
                    yield from ([text(cell) for cell in row] for row in some)

            yield rows()
        except duckdb.Error as error:
            raise OperatorError(f"{path.name} can't be read as Parquet: {error}") from None
