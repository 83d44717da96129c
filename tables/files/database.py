"""The result of an SQL query as a table, from any database that SQLAlchemy knows."""

from murmur.protocol.errors import OperatorError

from ..grid import Grid
from .limits import check_shape
from .workbook import cell_text


def is_database(table: object) -> bool:
    """Return whether `table` in map.toml is the URL of a database, not a path."""
    return isinstance(table, str) and "://" in table


def query_grid(url: str, query: str) -> Grid:
    """Run an SQL query, and return its rows as text, the column names first.

    Raises:
        OperatorError: The query is missing or fails, the URL is invalid, the driver is not installed, or the result is
            too large. The message hides the URL's password.
    """
    from sqlalchemy import create_engine, make_url
    from sqlalchemy.exc import SQLAlchemyError

    if not query:
        raise OperatorError('a database needs a query: set query = "select …" in map.toml, above [columns]')

    try:
        redacted_url = make_url(url).render_as_string(hide_password=True)
        engine = create_engine(url)
    except ImportError as error:
        driver = "'psycopg[binary]'" if error.name == "psycopg" else "DRIVER"
        raise OperatorError(f"the database's driver is not installed ({error}): pip install {driver}") from None
    except SQLAlchemyError as error:
        raise OperatorError(f"the URL of the database is not valid: {error}") from None

    try:
        with engine.connect() as connection:
            # The query goes to the driver without parameters, so % and : need no escaping. SQLAlchemy's escaped colon
            # is accepted too.
            unparameterized = connection.execution_options(no_parameters=True)
            result = unparameterized.exec_driver_sql(query.replace("\\:", ":"))
            if not result.returns_rows:
                raise OperatorError("the query returns no table: use a SELECT")
            rows = [[*result.keys()]]
            for row in result:
                check_shape("the query's result", len(rows), len(row))
                rows.append([cell_text(cell) for cell in row])
    except SQLAlchemyError as error:
        reason = str(getattr(error, "orig", None) or error).strip().splitlines()[0]
        raise OperatorError(f"{redacted_url}: {reason}") from None
    finally:
        engine.dispose()
    return Grid(rows=rows, described=f"query of {redacted_url}", header=0)  # row 0 has the names
