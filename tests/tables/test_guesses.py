"""Exact names and codes win, guesses stay yellow until confirmed, and ties stay open."""

from pathlib import Path
from typing import Any

import pytest

from murmur.tables.check import ColumnCheck, check_site
from murmur.tables.study import Mapping, Study, confirm, load_mapping
from murmur.tables.suggest import propose

SMOKING = {"categories": [0, 1, 2], "labels": {"0": "None", "1": "Light", "2": "Heavy"}}
RACE = {"categories": [1, 2, 6], "labels": {"1": "A", "2": "B", "6": "Missing"}}
REPEATS = """record_id,redcap_event_name,redcap_repeat_instrument,redcap_repeat_instance,age,sbp
1,base,,,60,
1,base,bp,2,,150
1,base,bp,1,,140
1,later,bp,1,,130
2,base,,,70,
2,base,bp,1,,120
3,base,,,80,
"""
BOXES = "id,h___1,h___2,h___unk,h_complete\n1,1,0,0,0\n2,0,0,0,0\n3,0,0,0,2\n4,0,0,1,2\n"


def checked(folder: Path, columns: dict[str, Any], text: str, **mapped: Any) -> dict[str, ColumnCheck]:
    """With this mapping, or without one, with the proposed mapping."""
    (folder / "t.csv").write_text(text, encoding="utf-8")
    study = Study.model_validate({"name": "s", "columns": columns})
    mapping = Mapping.model_validate({"table": str(folder / "t.csv"), **mapped.get("map", {})})
    if not mapped:
        mapping, _, suggestion = propose(study, mapping)
        mapping = mapping.model_copy(update={"columns": suggestion.columns})
    return {check.name: check for check in check_site(mapping, study)[1]}


@pytest.mark.parametrize(
    ("name", "column", "text", "level", "values"),
    [
        ("Apgar1", {}, "id,Apgar1,Apgar5\n1,6,9\n2,7,10\n", "green", [6, 7]),
        ("Apgar1", {"range": [0, 10]}, "id,Apgar5\n11,9\n12,10\n13,8\n", "red", []),
        ("apgar_1", {}, "id,Apgar 5 min,Apgar 1 min\n1,9,6\n2,10,7\n", "yellow", [6, 7]),
        ("sbp", {}, "id,sbp_left,sbp_right\n1,120,130\n2,125,135\n", "red", []),
        ("h___1", {"type": "yes/no"}, "id,h____1\n5,0\n6,1\n", "red", []),
        (
            "h___1",
            {"type": "yes/no", "label": "H: A"},
            "id,H (choice=A)\n1,Checked\n2,Unchecked",
            "green",
            ["yes", "no"],
        ),
        ("weight", {"unit": "kg"}, "id,weight_lb\n1,100\n2,200\n", "yellow", [45.3592, 90.7184]),
        ("x", SMOKING, "id,x\n1,None\n2,Light\n3,Heavy\n", "green", ["0", "1", "2"]),
        ("x", {"categories": [1, 2], "labels": {"1": "0", "2": "1"}}, "id,x\n1,0\n2,1\n", "yellow", ["1", "2"]),
        ("x", {}, "id,x\n1,none\n2,5\n3,6\n", "red", []),
        ("x", {}, "id,x\n1,UNK\n2,5\n3,6\n4,-\n", "yellow", [None, 5, 6, None]),
    ],
)
def test_what_a_proposed_mapping_reads(tmp_path: Path, name: str, column: Any, text: str, level: str, values: Any):
    check = checked(tmp_path, {"id": {}, name: column}, text)[name]
    assert (check.level, [*check.values]) == (level, values)


def test_an_existing_mapping_that_contradicts_an_exact_name_is_yellow(tmp_path: Path):
    text, source = "Apgar1,Apgar5\n6,9\n7,10\n", {"from": "Apgar5"}
    check = checked(tmp_path, {"Apgar1": {}}, text, map={"columns": {"Apgar1": source}})["Apgar1"]
    assert check.level == "yellow" and "the table has a column 'Apgar1'" in check.message
    confirmed = {"columns": {"Apgar1": source | {"confirmed": True}}}
    assert checked(tmp_path, {"Apgar1": {}}, text, map=confirmed)["Apgar1"].level == "green"


@pytest.mark.parametrize(
    ("pick", "values"),
    [("first", [140, 120, None]), ("last", [130, 120, None]), ("later", [130, None, None]), ("base", []), ("", [])],
)
def test_repeating_forms_are_joined_to_one_row_per_record(tmp_path: Path, pick: str, values: Any):
    checks = checked(
        tmp_path, {"age": {}, "sbp": {}}, REPEATS, map={"rows": "joined", "columns": {"sbp": {"pick": pick}}}
    )
    assert (checks["age"].values, [*checks["sbp"].values]) == ([60, 70, 80], values)
    assert values or "1 records have several values: set pick" in checks["sbp"].message


def test_repeated_rows_are_yellow_until_a_person_has_chosen(tmp_path: Path):
    assert "7 rows of 3 records" in checked(tmp_path, {"age": {}}, REPEATS, map={})["age"].message
    proposed = checked(tmp_path, {"age": {}, "sbp": {}}, REPEATS)
    assert (proposed["age"].level, proposed["sbp"].level) == ("green", "yellow")
    assert proposed["sbp"].values == [140, 120, None]


def test_a_checkbox_of_an_empty_form_is_not_a_silent_no(tmp_path: Path):
    columns = {"h___1": {"type": "yes/no"}}
    assert "2 unchecked boxes are in empty forms" in checked(tmp_path, columns, BOXES, map={})["h___1"].message
    proposed = checked(tmp_path, columns, BOXES)["h___1"]
    assert (proposed.level, proposed.values) == ("yellow", ["yes", None, "no", None])


@pytest.mark.parametrize(
    ("column", "cells", "message", "remedy"),
    [
        ({"categories": ["APAC", "EUR"]}, "EUR APAC NA", 'set missing = ["NA"]', {"missing": ["NA"]}),
        (SMOKING, "0 1 1", "no row has 2 (Heavy): set values", {"confirmed": True}),
        (RACE, "1 2 6", 'missing = ["6"]', {"missing": [6]}),
        (RACE, "A B Missing", '["Missing"]', {"missing": ["Missing"]}),
        ({"type": "whole", "unit": "%"}, "0.55 0.07 1", 'a fraction: set unit = "1" if it means 55 %', {"unit": "1"}),
    ],
)
def test_a_doubt_names_a_remedy_that_works(
    tmp_path: Path, column: dict[str, Any], cells: str, message: str, remedy: dict[str, Any]
):
    text = "id,x\n" + "".join(f"{n},{cell}\n" for n, cell in enumerate(cells.split()))
    assert message in checked(tmp_path, {"x": column}, text, map={})["x"].message
    assert checked(tmp_path, {"x": column}, text, map={"columns": {"x": remedy}})["x"].level == "green"


def test_a_column_without_an_entry_can_be_confirmed(tmp_path: Path):
    (tmp_path / "study.toml").write_text('name = "s"\n[columns]\nx = {}\n')
    (tmp_path / "map.toml").write_text('study = "study.toml"\n')
    assert confirm(tmp_path / "map.toml", ["x"]) == ["x"] and load_mapping(tmp_path / "map.toml").source("x").confirmed


@pytest.mark.parametrize("cells", [("", "", ""), ("5", "", ""), ("5", "5", "5")])
def test_confirming_settles_a_column_with_few_values(tmp_path: Path, cells: tuple[str, ...]):
    text = "id,x\n" + "".join(f"{n},{cell}\n" for n, cell in enumerate(cells))
    for confirmed, level in ((False, "yellow"), (True, "green")):
        assert checked(tmp_path, {"x": {}}, text, map={"columns": {"x": {"confirmed": confirmed}}})["x"].level == level
