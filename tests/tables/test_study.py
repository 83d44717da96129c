"""From an existing dictionary to a site's checked table, with the real commands."""

import json
from pathlib import Path

import pytest

from murmur.protocol.errors import OperatorError
from murmur.tables.columns import Column, Source, event_of
from murmur.tables.dictionaries import import_dictionary
from murmur.tables.study import check_units, load_study

from ..command import murmur

REDCAP = """field_name,field_type,field_label,select_choices_or_calculations,field_note,\
text_validation_type_or_show_slider_number,text_validation_min,text_validation_max,identifier
name,text,Name,,,,,,y
comment,notes,Comment,,,,,,
age,text,Age (years),,,integer,18,110,
sex,radio,Sex,"f, Female | m, Male",,,,,
chol,text,Serum cholesterol,,mmol/L,number,1,20,
drug,checkbox,Drugs,"1, Statin | 2, Aspirin",,,,,
ill,yesno,Heart disease,,,,,,
"""
ROWS = [(61, "w", 245, "ja"), (47, "m", 180, "nein"), (70, "w", 221, "ja"), (55, "m", 199, "nein")]


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    Path("redcap.csv").write_text(REDCAP)
    assert murmur("study", "new", "heart.toml", "--from", "redcap.csv", "--outcome", "ill", "--no-ask").code == 0
    lines = [f"{age};{sex};{chol};{ill};0;1" for age, sex, chol, ill in ROWS]
    text = "\n".join(["Alter;Geschlecht;Cholesterin;krank;drug___1;drug___2", *lines])
    Path("berlin.csv").write_text(text, encoding="cp1252")
    return tmp_path


def test_a_redcap_dictionary_becomes_a_study(folder: Path):
    study = load_study(folder / "heart.toml")
    assert [*study.columns] == ["age", "sex", "chol", "drug___1", "drug___2", "ill"]
    age, sex, chol = study.columns["age"], study.columns["sex"], study.columns["chol"]
    assert (age.type, age.unit, age.range) == ("whole", "years", (18, 110))
    assert (sex.categories, sex.labels) == (("f", "m"), {"f": "Female", "m": "Male"})
    assert (chol.unit, study.outcome) == ("mmol/L", "ill")


def test_a_table_schema_becomes_a_study(tmp_path: Path):
    fields = [
        {"name": "age", "type": "integer", "constraints": {"minimum": 18, "maximum": 110}, "unit": "years"},
        {
            "name": "ward",
            "type": "string",
            "categories": [{"value": 1, "label": "surgery"}, {"value": 2, "label": "eye"}],
        },
        {"name": "comment", "type": "string"},
        {"name": "ill", "type": "boolean"},
    ]
    (tmp_path / "t.json").write_text(json.dumps({"fields": fields, "missingValues": ["", "-9"]}))
    found = import_dictionary(tmp_path / "t.json")
    assert [*found.columns] == ["age", "ward", "ill"] and [*found.left_out] == ["comment"]
    assert found.columns["ward"].labels == {"1": "surgery", "2": "eye"}
    assert found.columns["age"].missing == ("-9",)
    (tmp_path / "t.json").write_text("{}")
    with pytest.raises(OperatorError, match=r"t\.json is not a Table Schema"):
        import_dictionary(tmp_path / "t.json")


def test_a_studys_hash_is_of_what_it_means(folder: Path):
    before = load_study(folder / "heart.toml").sha256
    text = (folder / "heart.toml").read_text()
    (folder / "heart.toml").write_text("# a comment\n" + text)
    assert load_study(folder / "heart.toml").sha256 == before
    (folder / "heart.toml").write_text(text.replace("mmol/L", "mg/dL"))
    assert load_study(folder / "heart.toml").sha256 != before


def test_names_codes_and_units_are_proposed_and_then_fit(folder: Path):
    done = murmur("table", "map", "heart.toml", "berlin.csv")
    assert done.code == 0 and "is this in mg/dL?" in done.out
    assert 'sex = {from = "Geschlecht", values = {w = "f"}, guess' in Path("map.toml").read_text()
    level, message = json.loads(murmur("table", "check", "--json").out)["columns"]["chol"]
    assert level == "yellow" and "not confirmed" in message and "245 → 6.33648" in message
    assert murmur("table", "confirm").out == "confirmed: age, sex, chol, ill\n"
    checked = murmur("table", "check", "--json")
    assert checked.code == 0
    assert json.loads(checked.out)["changes"]["sex"] == {"w → f": 2}
    levels = json.loads(checked.out)["columns"]
    assert {name: level for name, (level, _) in levels.items() if level != "green"} == {
        "drug___1": "yellow",  # no patient takes it
        "drug___2": "yellow",
    }
    shown = murmur("table", "show", "berlin.csv", "--map", "map.toml", "--csv").out.splitlines()
    assert shown[1].startswith("61,f,6.336")


def test_a_table_in_another_unit_is_red_with_the_unit_that_explains_it(folder: Path):
    murmur("table", "map", "heart.toml", "berlin.csv")
    wrong = Path("map.toml").read_text().replace(', unit = "mg/dL"', "")
    Path("map.toml").write_text(wrong)
    checked = murmur("table", "check", "map.toml", "--json")
    assert checked.code == 1
    level, said = json.loads(checked.out)["columns"]["chol"]
    assert level == "red" and "row 2: 245 mmol/L is outside 1 to 20" in said and 'set unit = "mg/dL"' in said


def test_a_wrong_study_names_its_mistakes(folder: Path):
    (folder / "heart.toml").write_text(
        'name = "x"\noutcome = "y"\n[columns]\na = { range = [5, 1] }\nb = { typ = "date" }\n'
    )
    done = murmur("study", "check", "heart.toml")
    assert done.code == 1
    assert "put the smaller number first" in done.err and "'type' is near" in done.err


@pytest.mark.parametrize(
    ("header", "unit", "level"),
    [("chol", "", "yellow"), ("chol", "mmol/L", "green"), ("chol (g/L)", "", "red"), ("chol (g/L)", "g/L", "green")],
)
def test_a_unit_that_the_range_cannot_tell_has_to_be_stated(tmp_path: Path, header: str, unit: str, level: str):
    (tmp_path / "s.toml").write_text('name = "s"\ncolumns.chol = { unit = "mmol/L", range = [1, 20] }')
    (tmp_path / "t.csv").write_text(f"id,{header}\n1,2.6\n2,2.1\n")
    mapping = tmp_path / "m.toml"
    mapping.write_text(f'study = "s.toml"\ntable = "t.csv"\ncolumns.chol = {{ from = "{header}", unit = "{unit}" }}')
    assert json.loads(murmur("table", "check", mapping, "--json").out)["columns"]["chol"][0] == level


def test_a_range_has_a_decimal_comma_or_is_reported_as_missing(tmp_path: Path):
    (tmp_path / "d.csv").write_text(REDCAP.replace(",18,", ",about 18,").replace(",1,20", ',"1,5",20'))
    done = murmur("study", "new", tmp_path / "My_Study.toml", "--from", tmp_path / "d.csv", "--no-ask")
    assert "age has no range" in done.out
    study = load_study(tmp_path / "My_Study.toml")
    assert (study.name, study.columns["chol"].range) == ("my-study", (1.5, 20))


def test_a_unit_in_a_name_is_not_ignored_if_it_cannot_be_converted():
    column, source = Column(unit="mg/mmol"), Source.model_validate({"from": "ACR (mg/g)"})
    with pytest.raises(OperatorError, match="the table states mg/g, not mg/mmol"):
        check_units({}, "acr", column, source)
    check_units({}, "acr", column, source.model_copy(update={"times": 0.113}))


@pytest.mark.parametrize(
    ("column", "event"),
    [
        ({"type": "yes/no"}, "yes"),
        ({"categories": ["Yes", "No"]}, "Yes"),
        ({"categories": ["1_yes", "0_no"]}, "1_yes"),
        ({"categories": [1, 0]}, "1"),
        ({"categories": [1, 2], "labels": {"1": "Yes", "2": "No"}}, "1"),
        ({"categories": [0, 1], "labels": {"0": "Yes", "1": "No"}}, "0"),
        ({"categories": [0, 1], "labels": {"0": "Dead", "1": "Alive"}}, None),
        ({"categories": ["alive", "dead"]}, "dead"),
        ({"categories": ["dead", "alive"]}, None),
        ({"categories": ["dead", "alive"], "event": "dead"}, "dead"),
        ({"categories": [1, 2]}, None),
        ({"categories": [0, 1, 2]}, None),
    ],
)
def test_the_event_never_follows_from_the_order_alone(column: dict[str, object], event: str | None):
    assert event_of(Column.model_validate(column)) == event


def test_yes_is_the_event_of_an_imported_column_that_lists_it_first(tmp_path: Path):
    (tmp_path / "d.csv").write_text(REDCAP + 'died,radio,Died,"1, Yes | 0, No",,,,,\n')
    died = import_dictionary(tmp_path / "d.csv").columns["died"]
    assert (died.event, died.categories) == ("1", ("0", "1"))


@pytest.mark.parametrize(("answers", "chosen"), [("\n\nLog\n", "log"), ("\n\nexact\n\n", "pad"), ("\n\n", "pad")])
def test_a_new_study_asks_whether_to_pad(folder: Path, answers: str, chosen: str):
    done = murmur("study", "new", "other.toml", "--from", "redcap.csv", answers=answers)
    assert done.code == 0 and "data use agreement" in done.out
    assert load_study(folder / "other.toml").differences == chosen


def test_the_person_is_found_in_any_column(tmp_path: Path):
    (tmp_path / "visits.csv").write_text("visit_id,fits,subject\n1,5,1\n2,3,1\n3,4,2\n")
    assert import_dictionary(tmp_path / "visits.csv").person == "subject"
