"""Old Excel, OpenDocument, Parquet and databases: the same table is read as the same text."""

import os
import socket
import threading
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from sqlalchemy import create_engine, text

from murmur.protocol.errors import OperatorError
from murmur.tables.blocks import open_blocks
from murmur.tables.read import Format, Table, read_table
from murmur.tables.study import load_mapping, load_study, read_columns, values

from .. import postgres

NAMES = ["age", "crp", "admitted", "ward"]
ROWS = [("61", "1.125", "2024-02-01", "surgery"), ("47", "20.25", "2024-03-15", "Köln")]
MADE = (
    "CREATE TABLE patients (age INTEGER, crp NUMERIC(8, 3), admitted DATE, ward VARCHAR(20))",
    "INSERT INTO patients VALUES (61, 1.125, '2024-02-01', 'surgery'), (47, 20.25, '2024-03-15', 'Köln')",
)
CELL = '<table:table-cell office:value-type="{}" office:{}="{}"><text:p>{}</text:p></table:table-cell>'


def cells(table: Table) -> list[tuple[str, ...]]:
    return list(zip(*table.columns.values(), strict=True))


def test_an_old_excel_file():
    table = read_table(Path(__file__).parent / "patients.xls", NAMES)
    assert (cells(table), table.rows, table.described) == (ROWS, [3, 4], "sheet 'Patients'")


def test_an_opendocument_file(tmp_path: Path):
    """A file with the least that LibreOffice writes; empty rows are repeated in it."""
    rows = ["".join(CELL.format("string", "string-value", name, name) for name in NAMES)]
    for age, crp, day, ward in ROWS:
        rows.append(
            CELL.format("float", "value", age, age)
            + CELL.format("float", "value", crp, crp.replace(".", ","))
            + CELL.format("date", "date-value", day, "shown otherwise")
            + CELL.format("string", "string-value", ward, ward)
        )
    spaces = " ".join(
        f'xmlns:{name}="urn:oasis:names:tc:opendocument:xmlns:{name}:1.0"' for name in ("office", "table", "text")
    )
    empty = '<table:table-row table:number-rows-repeated="3"><table:table-cell/></table:table-row>'
    body = empty + "".join(f"<table:table-row>{row}</table:table-row>" for row in rows)
    sheet = f'<office:spreadsheet><table:table table:name="Tabelle1">{body}</table:table></office:spreadsheet>'
    kind = "application/vnd.oasis.opendocument.spreadsheet"
    with zipfile.ZipFile(tmp_path / "t.ods", "w") as file:
        file.writestr("mimetype", kind)
        file.writestr(
            "content.xml",
            f"<office:document-content {spaces}><office:body>{sheet}</office:body></office:document-content>",
        )
        file.writestr("META-INF/manifest.xml", "<manifest/>")
    table = read_table(tmp_path / "t.ods", NAMES)
    assert (cells(table), table.rows) == (ROWS, [5, 6])


def test_a_parquet_file_at_once_and_in_blocks(tmp_path: Path):
    import duckdb

    path = tmp_path / "t.parquet"
    with duckdb.connect() as connection:
        for statement in (*MADE, f"COPY patients TO '{path}' (FORMAT parquet)"):
            connection.execute(statement)
    assert cells(read_table(path, NAMES)) == ROWS
    with open_blocks(path, ["ward"], Format()) as table:
        (block,) = table.blocks
    assert (table.positions, [tuple(row) for row in block.rows], block.row_numbers) == ({"ward": 3}, ROWS, [2, 3])
    with pytest.raises(OperatorError, match="no column 'height'"):
        read_table(path, ["height"])
    path.write_bytes(b"PAR1 and no more")
    with pytest.raises(OperatorError, match="can't be read as Parquet"):
        read_table(path)


@pytest.fixture(params=["sqlite", "postgres"])
def database(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    if request.param == "sqlite":
        yield f"sqlite:///{tmp_path}/hospital.db"
        return
    if postgres.binaries() is None:
        pytest.skip("no PostgreSQL server is installed (Debian: apt-get install postgresql)")
    with postgres.server() as server, postgres.database(server, f"tables{os.getpid()}") as url:
        yield url


def test_a_query_on_a_database(database: str, tmp_path: Path):
    engine = create_engine(database)
    with engine.begin() as connection:
        for statement in MADE:
            connection.execute(text(statement))
    engine.dispose()
    (tmp_path / "s.toml").write_text('name = "s"\n[columns]\nyears = { type = "whole", range = [18, 110] }\ncrp = {}\n')
    mapping = tmp_path / "map.toml"
    mapping.write_text(
        f'study = "s.toml"\ntable = "{database}"\nquery = "SELECT age, crp FROM patients ORDER BY age"\n'
        '[columns]\nyears = { from = "age" }\n'
    )
    found, study = load_mapping(mapping), load_study(tmp_path / "s.toml")
    table = read_columns(found.table, found, ["years", "crp"])
    assert values(table, study, found) == {"years": [47, 61], "crp": [20.25, 1.125]}
    with pytest.raises(OperatorError, match="set query ="):
        read_table(database)
    with pytest.raises(OperatorError, match="patient"):
        read_table(database, (), Format(query="SELECT * FROM patient"))


def test_a_password_is_in_no_message():
    """The server is the test's own and hangs up."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        hang_up = threading.Thread(target=lambda: server.accept()[0].close(), daemon=True)
        hang_up.start()
        url = f"postgresql+psycopg://reader:secret-word@127.0.0.1:{server.getsockname()[1]}/hospital?sslmode=disable"
        with pytest.raises(OperatorError) as refused:
            read_table(url, (), Format(query="SELECT 1"))
        hang_up.join(10)
    assert "secret-word" not in refused.value.detail and "reader:***@" in refused.value.detail
