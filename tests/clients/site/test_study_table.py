"""A site's table for a study, as a file for task code."""

from pathlib import Path

import pytest

from murmur.clients.settings import Settings
from murmur.clients.site.study_table import write_study_table
from murmur.protocol.errors import ContractViolated, OperatorError
from murmur.tables.mock import write_mock_table
from murmur.tables.study import load_study

DICTIONARY = """
name = "heart"
person = "patient"
[columns]
patient = { type = "text" }
age = { type = "whole", range = [18, 110] }
weight = { unit = "kg", range = [1, 300], missing = [-9] }
sex = { categories = ["f", "m"], labels = { f = "Female", m = "Male" } }
seen = { type = "date" }
note = { type = "text" }
"""
COLUMNS = """
[columns]
age = { from = "Alter", missing = [999] }
weight = { unit = "g" }
sex = { values = { w = "f" } }
"""
TABLE = """Name;patient;Alter;weight;sex;seen;note
Meier;B7;63;62500,5;w;31.01.2020;=Größe, "groß"
Kurz;B2;999;-9;m;;
Meier;B7;64;70000;w;01.02.2021;
Lang;;40;80000;;02.03.2022;
Roth;;41;NA;m;02.03.2022;
"""


def make_site(folder: Path, table: str = TABLE, columns: str = COLUMNS) -> Settings:
    (folder / "study.toml").write_text(DICTIONARY)
    (folder / "table.csv").write_text(table, encoding="utf-8")
    (folder / "map.toml").write_text(f'study = "study.toml"\ntable = "table.csv"\n{columns}')
    return Settings(name="a", coordinator="http://127.0.0.1:1", tasks={"heart": {"study": folder / "map.toml"}})


def test_the_table_is_written_privately_in_the_dictionarys_terms_without_identifiers(tmp_path: Path):
    path = tmp_path / "clean.csv"
    path.touch(mode=0o644)
    write_study_table(make_site(tmp_path), "heart", path)

    assert path.read_text("utf-8").splitlines() == [
        "age,note,patient,seen,sex,weight",
        '63,"=Größe, ""groß""",1,2020-01-31,Female,62.5005',
        ",,2,,Male,",
        "64,,1,2021-02-01,Female,70.0",
        "40,,3,2022-03-02,,80.0",
        "41,,4,2022-03-02,Male,",
    ]
    assert path.stat().st_mode & 0o777 == 0o600


def test_a_site_whose_table_is_the_mock_writes_the_same_bytes(tmp_path: Path):
    settings = make_site(tmp_path, columns="")
    write_mock_table(load_study(tmp_path / "study.toml"), 200, tmp_path / "table.csv")
    write_study_table(settings, "heart", tmp_path / "clean.csv")
    assert (tmp_path / "clean.csv").read_bytes() == (tmp_path / "table.csv").read_bytes()


@pytest.mark.parametrize("table", [TABLE.replace(";63;", ";630;"), TABLE.replace("Alter", "Jahre")])
def test_a_red_column_is_refused_and_only_its_name_is_public(tmp_path: Path, table: str):
    path = tmp_path / "clean.csv"
    path.write_text("earlier")
    with pytest.raises(ContractViolated, match=r"630|Jahre") as raised:
        write_study_table(make_site(tmp_path, table), "heart", path)
    assert raised.value.facts["public"].endswith("age: does not fit the study")
    assert path.read_text() == "earlier"


def test_a_site_that_has_not_joined_the_study_learns_how_to(tmp_path: Path):
    with pytest.raises(OperatorError, match="murmur client map --study lung --table FILE --dir "):
        write_study_table(make_site(tmp_path), "lung", tmp_path / "clean.csv")


def test_numbers_keep_every_digit(tmp_path: Path):
    table = "patient,age,weight,sex,seen,note\nA,63,62.300000000000004,f,,\nB,64,70.5,m,,\n"
    write_study_table(make_site(tmp_path, table, columns=""), "heart", tmp_path / "clean.csv")
    assert ",62.300000000000004\n" in (tmp_path / "clean.csv").read_text()
