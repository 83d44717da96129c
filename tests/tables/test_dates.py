"""Placeholder dates are refused or doubted, and missing codes are compared as dates."""

import json
from datetime import date
from pathlib import Path

import pytest

from murmur.protocol.errors import OperatorError
from murmur.tables.check import ColumnCheck, Level, check_site
from murmur.tables.columns import Column, Source
from murmur.tables.dictionaries import import_dictionary
from murmur.tables.grid import Written
from murmur.tables.study import Mapping, Study, load_study, study_text
from murmur.tables.values import Value, convert

VISITS = ["2020-01-01", "2020-03-14", "2021-07-02", "2021-12-31"]
BIRTHS = ["1938-05-17", "1955-02-03", "1970-01-01", "1984-10-21"]


def read(cells: list[str], missing: tuple[object, ...] = (), **source: object) -> list[Value]:
    column = Column.model_validate({"type": "date", "missing": missing})
    return convert("born", column, cells, range(2, 99), Source.model_validate(source))


def check(folder: Path, cells: list[str], **source: object) -> ColumnCheck:
    table = folder / "site.csv"
    table.write_text("id,day\n" + "".join(f"{row},{cell}\n" for row, cell in enumerate(cells)))
    mapping = Mapping(table=str(table), columns={"day": Source.model_validate(source)})
    _, checks = check_site(mapping, Study(name="trial", columns={"day": Column(type="date")}))
    return checks[0]


@pytest.mark.parametrize(
    ("cell", "day"),
    [
        ("01/01/1900", "1900-01-01"),
        ("30/12/1899", "1899-12-30"),
        ("31/12/9999", "9999-12-31"),
        ("08/08/8888", "8888-08-08"),
        ("01/01/0001", "0001-01-01"),
        (Written("1900-01-01"), "1900-01-01"),
    ],
)
def test_a_placeholder_is_refused_until_it_is_declared_missing_or_real(cell: str, day: str):
    cells = ["13/02/1950", cell]
    with pytest.raises(OperatorError, match=r"row 3: .* is not a plausible date") as caught:
        read(cells)

    assert f'missing = ["{day}"]' in caught.value.detail
    assert read(cells, missing=(day,)) == ["1950-02-13", None]
    assert f'values = {{ "{cell}" = "{cell}" }}' in caught.value.detail
    assert read(cells, values={cell: cell}) == ["1950-02-13", day]


@pytest.mark.parametrize("code", ["1900-01-01", "01.01.1900", "1900-01-01 00:00:00", date(1900, 1, 1)])
@pytest.mark.parametrize("cell", ["01/01/1900", "1/1/1900", "1900-01-01 00:00:00.000", "01-Jan-1900", "19000101"])
def test_missing_codes_are_compared_as_dates(code: object, cell: str):
    assert read([cell], missing=(code,)) == [None]


def test_a_missing_date_follows_the_order_of_the_column():
    assert read(["01/02/1950", "02/01/1950"], missing=("1950-02-01",), date="DD/MM/YYYY") == [None, "1950-01-02"]


def test_old_and_shifted_dates_are_read():
    assert read(["1887-06-05", "1900-01-02", "2180-07-23"]) == ["1887-06-05", "1900-01-02", "2180-07-23"]


@pytest.mark.parametrize(
    ("cells", "day"),
    [
        ([*VISITS, "2099-12-31"], "2099-12-31"),
        ([*VISITS, "1970-01-01"], "1970-01-01"),
        ([*BIRTHS, "1901-01-01"], "1901-01-01"),
        ([*BIRTHS * 2, *["1970-01-01"] * 7], "1970-01-01"),
    ],
)
def test_a_round_date_that_stands_out_is_yellow_until_it_is_missing_or_confirmed(
    tmp_path: Path, cells: list[str], day: str
):
    doubted = check(tmp_path, cells)
    assert doubted.level == Level.YELLOW and f'missing = ["{day}"]' in doubted.message

    declared = check(tmp_path, cells, missing=[day])
    assert declared.values[-1] is None and day not in declared.message
    assert check(tmp_path, cells, confirmed=True).level == Level.GREEN


@pytest.mark.parametrize("cells", [VISITS, BIRTHS, ["1940-01-01", "1970-01-01", "1999-01-01"]])
def test_round_dates_among_the_others_are_green(tmp_path: Path, cells: list[str]):
    assert check(tmp_path, cells).level == Level.GREEN


def test_a_date_outside_its_range_is_refused_until_it_is_declared_missing():
    column = Column.model_validate({"type": "date", "range": ["2020-01-01", "2021-07-02"]})
    with pytest.raises(OperatorError, match="row 3: 2021-12-31 is outside 2020-01-01 to 2021-07-02"):
        convert("day", column, VISITS, range(4))
    assert convert("day", column, VISITS, range(4), Source(missing=("2021-12-31",))) == [*VISITS[:3], None]


def test_a_range_of_dates_is_written_as_it_is_read(tmp_path: Path):
    path = tmp_path / "study.toml"
    path.write_text('name = "trial"\n[columns]\nday = { type = "date", range = [2020-01-01, 2021-12-31] }')
    path.write_text(study_text(load_study(path)))
    assert load_study(path).values["columns"] == {"day": {"type": "date", "range": ["2020-01-01", "2021-12-31"]}}


@pytest.mark.parametrize("ends", [[2020, 2021], ["2021-01-01", "2020-01-01"], ["01/02/2020", "01/02/2021"]])
def test_a_range_needs_two_rising_dates(ends: list[object]):
    with pytest.raises(ValueError, match="first and last day"):
        Column.model_validate({"type": "date", "range": ends})


@pytest.mark.parametrize(("last", "ends"), [("2021-12-31T23:59", ("2020-01-01", "2021-12-31")), ("today", None)])
def test_a_dictionarys_limits_become_the_range(tmp_path: Path, last: str, ends: tuple[str, str] | None):
    field = {"name": "day", "type": "date", "constraints": {"minimum": "2020-01-01", "maximum": last}}
    (tmp_path / "schema.json").write_text(json.dumps({"fields": [field]}))
    imported = import_dictionary(tmp_path / "schema.json")
    assert imported.columns["day"].date_range == ends
    assert bool(imported.notes) == (ends is None)


def test_a_missing_code_with_two_readings_is_refused_if_a_row_has_one_of_them():
    with pytest.raises(OperatorError, match="write it as 1950-01-02 or 1950-02-01"):
        read(["1950-02-01"], missing=("01/02/1950",))
    assert read(["1950-02-01"], missing=("1950-02-01",)) == [None]
    assert read(["1950-03-01"], missing=("01/02/1950",)) == ["1950-03-01"]


def test_a_month_without_its_day_is_no_date():
    with pytest.raises(OperatorError, match="'202012' is not a date"):
        read(["20200314", "202012"])
    assert read(["20200314", "202012"], values={"202012": "2020-12-15"}) == ["2020-03-14", "2020-12-15"]


def test_a_placeholder_without_its_century_is_refused():
    with pytest.raises(OperatorError, match=r'set missing = \["2000-01-01"\]'):
        read(["01/01/00"], missing=("1900-01-01",), date="DD/MM/YY")
    assert read(["01/01/00"], missing=("2000-01-01",), date="DD/MM/YY") == [None]
    assert read(["01/01/00"], values={"01/01/00": "01/01/00"}, date="DD/MM/YY") == ["2000-01-01"]


def test_the_range_decides_the_century():
    column = Column(type="date", date_range=("1905-01-01", "2004-12-31"))
    assert convert("born", column, ["13/03/21", "13/03/02"], [2, 3], Source(date="DD/MM/YY")) == [
        "1921-03-13",
        "2002-03-13",
    ]


def test_a_year_that_fits_the_range_twice_is_refused():
    column = Column(type="date", date_range=("1900-01-01", "2025-12-31"))
    with pytest.raises(OperatorError, match="may be 1921-03-13 or 2021-03-13"):
        convert("born", column, ["13/03/21"], [2], Source(date="DD/MM/YY"))
