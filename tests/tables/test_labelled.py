"""What the labels and formats in files of SPSS and Stata say about their values."""

from __future__ import annotations

import struct
from pathlib import Path

import pytest

from murmur.tables.check import ColumnCheck, Level, check_table
from murmur.tables.columns import Column, Source
from murmur.tables.read import Table, read_table
from murmur.tables.study import Mapping, Study


def check(table: Table, name: str, column: Column, **source: object) -> ColumnCheck:
    mapping = Mapping(columns={name: Source.model_validate(source)})
    return check_table(table, Study(name="trial", columns={name: column}), mapping)[0]


def labelled_answers(name: str, label_of_0: str, label_of_1: str) -> Table:
    labels = {name: {"0": label_of_0, "1": label_of_1}}
    return Table(columns={name: ["0", "1", "1"]}, rows=[2, 3, 4], described="SPSS", labels=labels)


def write_stata(path: Path, name: str, display_format: str, numbers: list[float]) -> None:
    """Write one column of doubles in Stata's format 114."""
    header = struct.pack("<4BHI81s18s", 114, 2, 1, 0, 1, len(numbers), b"", b"01 Jan 2020 00:00")
    descriptors = struct.pack("<B33s4x49s33x81x5x", 255, name.encode(), display_format.encode())
    path.write_bytes(header + descriptors + struct.pack(f"<{len(numbers)}d", *numbers))


@pytest.mark.parametrize(
    ("name", "label_of_0", "label_of_1", "level"),
    [
        ("died", "Dead", "Alive", Level.YELLOW),
        ("status", "Dead", "Alive", Level.YELLOW),
        ("alive_30d", "Alive", "Dead", Level.YELLOW),
        ("female", "Female", "Male", Level.YELLOW),
        ("died", "Alive", "Dead", Level.GREEN),
        ("alive_30d", "Dead", "Alive", Level.GREEN),
        ("female", "Male", "Female", Level.GREEN),
        ("died", "No", "Yes", Level.GREEN),
    ],
)
def test_labels_that_reverse_yes_and_no_are_yellow(name: str, label_of_0: str, label_of_1: str, level: Level):
    table = labelled_answers(name, label_of_0, label_of_1)
    assert check(table, name, Column(type="yes/no")).level == level


def test_reversed_answers_can_be_mapped_or_confirmed():
    table = labelled_answers("died", "Dead", "Alive")
    column = Column(type="yes/no")
    assert 'values = {0 = "yes", 1 = "no"}' in check(table, "died", column).message

    mapped = check(table, "died", column, values={"0": "yes", "1": "no"})
    assert (mapped.level, mapped.values) == (Level.GREEN, ["yes", "no", "no"])
    assert check(table, "died", column, confirmed=True).level == Level.GREEN


@pytest.mark.parametrize(
    ("display_format", "units_per_day"),
    [("%td", 1), ("%tdDD/NN/CCYY", 1), ("%-tdMon_dd,_CCYY", 1), ("%dD_m_Y", 1), ("%tcDD/NN/CCYY_HH:MM", 86_400_000)],
)
def test_stata_dates_are_read_in_any_display_format(tmp_path: Path, display_format: str, units_per_day: int):
    path = tmp_path / "site.dta"
    days_since_1960 = [21915, 21947]
    write_stata(path, "seen", display_format, [days * units_per_day for days in days_since_1960])
    assert check(read_table(path), "seen", Column(type="date")).values == ["2020-01-01", "2020-02-02"]
