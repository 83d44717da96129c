"""Invented rows from a dictionary, and `murmur study mock`."""

import csv
from pathlib import Path

import pytest

from murmur.protocol.errors import OperatorError
from murmur.tables.check import check_site
from murmur.tables.mock import write_mock_table
from murmur.tables.study import Mapping, Study, study_text

from ..command import murmur

COLUMNS = {
    "id": {"type": "text"},
    "age": {"type": "whole", "unit": "years", "range": [18, 110]},
    "chol": {"unit": "mmol/L", "range": [1, 20], "usual": [3.5, 7], "missing": [-9]},
    "sex": {"categories": ["f", "m"], "labels": {"f": "Female", "m": "Male"}},
    "pain": {"categories": ["None", "mild, at rest", "severe"]},
    "seen": {"type": "date", "range": ["2015-01-01", "2024-12-31"]},
    "born": {"type": "date"},
    "days": {"type": "whole", "range": [-5, 400]},
    "score": {},
    "note": {"type": "text"},
    "ill": {"type": "yes/no"},
}
STUDY = Study(name="heart", outcome="ill", time="days", person="id", columns=COLUMNS)


def mock(folder: Path, study: Study = STUDY, rows: int = 200) -> dict[str, list[str]]:
    write_mock_table(study, rows, folder / "mock.csv")
    with (folder / "mock.csv").open(encoding="utf-8", newline="") as file:
        return {name: cells for name, *cells in zip(*csv.reader(file), strict=True)}


def messages(folder: Path, study: Study) -> dict[str, str]:
    """What a site's check says about each column of the mock that is not green."""
    _, checks = check_site(Mapping(table=str(folder / "mock.csv")), study)
    return {check.name: check.message for check in checks if check.level != "green"}


@pytest.mark.parametrize("rows", [7, 200])
def test_range_ends_categories_and_missing_values_appear(tmp_path: Path, rows: int):
    table = mock(tmp_path, rows=rows)
    assert list(table) == sorted(COLUMNS)
    assert len(table["id"]) == rows
    assert {"18", "110"} < set(table["age"])
    assert {"1.0", "20.0"} < set(table["chol"])
    assert {"2015-01-01", "2024-12-31"} < set(table["seen"])
    assert set(table["sex"]) == {"Female", "Male", ""}
    assert set(table["pain"]) == {"None", "mild, at rest", "severe", ""}
    assert [name for name, cells in table.items() if "" not in cells] == ["id"]
    assert table["id"][:6] == ["1", "1", "2", "3", "3", "4"]


def test_every_kind_of_column_passes_a_sites_check(tmp_path: Path):
    mock(tmp_path)
    assert messages(tmp_path, STUDY) == {}


@pytest.mark.parametrize(
    ("column", "first_cells"),
    [
        ({"type": "whole", "range": [0, 9], "missing": [0, 5, 9]}, ["1", "8"]),
        ({"type": "whole", "range": [0.5, 3.5], "usual": [0.9, 3.1]}, ["1", "3"]),
        ({"type": "whole", "range": [0, 1e19]}, ["0", "10000000000000000000"]),
        ({"range": [0, 1e-7]}, ["0.0", "1e-07"]),
        ({"range": [-9, 1.125], "missing": [-9]}, ["1.125"]),
        ({"usual": [2, 3]}, ["2.0", "3.0"]),
        ({"type": "date", "range": ["1900-01-01", "9999-12-31"]}, ["1900-01-02", "2299-12-31"]),
        ({"type": "date", "missing": ["31.12.2024"]}, ["2015-01-01", "2024-12-30"]),
        ({"categories": [1, 9, 2], "missing": [9], "labels": {"9": "Unknown"}}, ["1", "2"]),
        ({"categories": [1, 2], "labels": {"1": "Other", "2": "Other"}}, ["1", "2"]),
        ({"categories": [1, 2], "labels": {"1": "0", "2": "1"}}, ["1", "2"]),
    ],
)
def test_unusual_columns_get_values_that_a_site_could_have(tmp_path: Path, column: dict, first_cells: list[str]):
    study = Study(name="s", columns={"x": column, "y": {"type": "yes/no"}})
    cells = mock(tmp_path, study)["x"]
    assert cells[: len(first_cells)] == first_cells

    _, checks = check_site(Mapping(table=str(tmp_path / "mock.csv")), study)
    assert [value is None for value in checks[0].values] == [cell == "" for cell in cells], checks[0].message


def test_a_column_without_a_possible_value_is_empty(tmp_path: Path):
    study = Study(name="s", columns={"x": {"type": "whole", "range": [0.2, 0.8]}})
    assert set(mock(tmp_path, study)["x"]) == {""}


def test_most_rows_of_a_wide_table_are_complete(tmp_path: Path):
    study = Study(name="s", columns={f"x{number}": {} for number in range(100)})
    rows = zip(*mock(tmp_path, study, rows=2 + 2 * 17).values(), strict=True)
    assert sum("" in row for row in rows) == 2 * 4


def test_the_same_dictionary_in_any_order_gives_the_same_rows(tmp_path: Path):
    reordered = STUDY.part(list(reversed(COLUMNS)))
    assert list(mock(tmp_path).items()) == list(mock(tmp_path, reordered).items())


@pytest.mark.parametrize(("rows", "remedy"), [(-1, "at least 7"), (6, "at least 7"), (10**12, "is 100,000")])
def test_too_few_or_too_many_rows_are_refused(tmp_path: Path, rows: int, remedy: str):
    with pytest.raises(OperatorError, match=remedy):
        mock(tmp_path, rows=rows)
    assert not list(tmp_path.iterdir())


def test_a_wide_dictionary_has_a_lower_limit(tmp_path: Path):
    study = Study(name="s", columns={f"x{number}": {} for number in range(100)})
    with pytest.raises(OperatorError, match="is 50,000"):
        mock(tmp_path, study, rows=50_001)


def test_the_command_names_assumed_ranges_and_overwrites_nothing(tmp_path: Path):
    dictionary = tmp_path / "heart.toml"
    dictionary.write_text(study_text(STUDY))
    file = tmp_path / "mock.csv"

    done = murmur("study", "mock", dictionary, "--rows", "20", "--out", file)
    assert done.out.splitlines() == [
        "born has no range, so its values are from 2015-01-01 to 2024-12-31",
        "score has no range, so its values are from 0 to 100",
        f"wrote {file} with 20 invented rows",
    ]

    again = murmur("study", "mock", dictionary, "--out", file)
    assert again.code == 1 and "exists: name another file" in again.err
    assert len(file.read_bytes().splitlines()) == 21
    assert "ends in .csv" in murmur("study", "mock", dictionary, "--out", tmp_path / "mock.xlsx").err
