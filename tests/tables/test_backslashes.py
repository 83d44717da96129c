"""A CSV file's cells keep their characters, or a note says which were removed."""

import csv
import io
from itertools import product
from pathlib import Path
from typing import Any

import openpyxl
import pytest

from murmur.tables import blocks
from murmur.tables.read import Format, Table, read_table

PRESSURE = r"BP 120\80"


def read(folder: Path, text: str) -> Table:
    (folder / "a.csv").write_text(text)
    return read_table(folder / "a.csv", ["text", "label"])


@pytest.mark.parametrize("quoting", [csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
def test_valid_csv_keeps_every_character(tmp_path: Path, quoting: Any):
    for characters in product('\\",x', repeat=4):
        texts = [PRESSURE, "".join(characters), r"\\server\a", "cough, fever"]
        content = io.StringIO()
        csv.writer(content, quoting=quoting).writerows([("text", "label"), *((text, "a") for text in texts)])
        table = read(tmp_path, content.getvalue())
        assert table.columns["text"] == texts and not table.notes


@pytest.mark.parametrize(
    ("cell", "expected", "removed"),
    [
        (r'"said \"fine\""', 'said "fine"', 2),
        (r'"48\""', '48"', 1),
        (r'"5\", C:\\"', '5", C:\\', 2),
        (r"5\"\, tall", '5", tall', 2),
    ],
)
def test_only_backslashes_that_escape_are_removed_also_in_blocks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cell: str, expected: str, removed: int
):
    table = read(tmp_path, f"text,label\n{PRESSURE},a\n{cell},b\nok,a\n")
    assert table.columns["text"] == [PRESSURE, expected, "ok"]
    assert f"were removed: {removed}." in table.notes[0]

    monkeypatch.setattr(blocks, "SAMPLE_BYTES", (tmp_path / "a.csv").stat().st_size)
    with blocks.open_blocks(tmp_path / "a.csv", ["text"], Format()) as streamed:
        assert [row[0] for block in streamed.blocks for row in block.rows] == table.columns["text"]


def test_lost_quotation_marks_get_a_note_but_padding_does_not(tmp_path: Path):
    table = read(tmp_path, 'text,label\n"ok" ,a\n"Severe" pain,b\n')
    assert table.notes[0].startswith('row 3 has a cell like "a" b, which is read without')
    assert not read(tmp_path, 'text,label\n"ok" ,a\npain,"b" \n').notes


@pytest.mark.parametrize("cell", ['"Severe" pain', r'"said \"fine\""'])
def test_a_workbook_keeps_what_csv_loses(tmp_path: Path, cell: str):
    assert "save the table as .xlsx" in read(tmp_path, f"text,label\nok,a\n{cell},b\n").notes[0]

    book: Any = openpyxl.Workbook()
    for row in (["text", "label"], ["ok", "a"], [cell, "b"]):
        book.active.append(row)
    book.save(tmp_path / "a.xlsx")
    assert read_table(tmp_path / "a.xlsx").columns["text"] == ["ok", cell]
