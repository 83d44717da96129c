"""What is printed for spreadsheets is text and numbers, and never a formula."""

from pathlib import Path

import pytest

from murmur.protocol.export import escape_cell

from ..command import murmur


@pytest.mark.parametrize(
    ("cell", "shown"),
    [
        ("=1+1", "'=1+1"),
        ("@SUM(A1)", "'@SUM(A1)"),
        ("-cmd", "'-cmd"),
        ("+49 30 1234", "'+49 30 1234"),
        (" =1", "' =1"),
        ("\t=1", "'\t=1"),
        ("-5", "-5"),
        ("-45,949.83", "-45,949.83"),
        ("-1.234,5", "-1.234,5"),
        ("-1,234+A1", "'-1,234+A1"),
        ("+1.5e3", "+1.5e3"),
        (-0.5, "-0.5"),
        (0.1 + 0.2, "0.3"),
        ("a=b", "a=b"),
        (None, ""),
    ],
)
def test_a_cell_that_a_spreadsheet_would_compute_is_text(cell: object, shown: str):
    assert escape_cell(cell) == shown


def test_the_command_prints_no_formula(tmp_path: Path):
    (tmp_path / "t.csv").write_text('name;n\n"=HYPERLINK(""x"")";-5\n@b;7\n')
    assert murmur("table", "show", tmp_path / "t.csv", "--csv").out == 'name,n\n"\'=HYPERLINK(""x"")",-5\n\'@b,7\n'
