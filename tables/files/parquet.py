"""Parquet files, whose values have types of their own."""

import glob
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path

from murmur.protocol.errors import OperatorError

from ..grid import Grid, Row
from .limits import check_shape
from .workbook import cell_text

FETCH_ROWS = 10_000  # rows that are fetched at a time
_CASTS = {  # a FLOAT of 99.9 is not 99.90000153; duckdb 1.4 needs pytz for times with a zone
    "FLOAT": "#{}::VARCHAR::DOUBLE",
    "TIMESTAMP WITH TIME ZONE": "#{}::VARCHAR",
}


def parquet_grids(path: Path, _sheet: str) -> list[Grid]:
    """Read the file's one table."""
    with open_parquet(path, at_once=True) as rows:
        return [Grid(rows=[*rows], described="Parquet", header=0)]


@contextmanager
def open_parquet(path: Path, *, at_once: bool = False) -> Generator[Iterator[Row]]:
    """Open a Parquet file as an iterator over its rows as text, the column names first.

    Args:
        path: The file.
        at_once: Whether the caller will keep all rows in memory. Only then does the limit on cells apply.

    Raises:
        OperatorError: duckdb is not installed, or the file is damaged or too large.
    """
    try:
        import duckdb
    except ImportError:
        raise OperatorError(
            "reading Parquet files needs duckdb: pip install duckdb, or save the table as CSV"
        ) from None

    with duckdb.connect(config={"autoinstall_known_extensions": False}) as connection:  # it downloads nothing

        def select(expressions: str, limit: str = "") -> duckdb.DuckDBPyConnection:
            query = f"SELECT {expressions} FROM read_parquet($path, hive_partitioning = false) {limit}"
            return connection.execute(query, {"path": glob.escape(str(path.absolute()))})

        try:
            description = select("*", "LIMIT 0").description or ()
            names = [column[0] for column in description]
            sql_types = [str(column[1]) for column in description]

            rows_in_memory = select("count(*)").fetchall()[0][0] if at_once else 0
            check_shape(path.name, rows_in_memory, len(names))

            # In duckdb, #1 is the first column.
            casts = [_CASTS.get(sql_type, "#{}").format(number) for number, sql_type in enumerate(sql_types, 1)]
            cursor = select(", ".join(casts))

            def text_rows() -> Iterator[Row]:
                yield names
                while batch := cursor.fetchmany(FETCH_ROWS):
                    for row in batch:
                        yield [cell_text(cell) for cell in row]

            yield text_rows()
        except duckdb.Error as error:
            raise OperatorError(f"{path.name} can't be read as Parquet: {error}") from None
