"""A version predicts for new rows by itself: in the units and codes of the study, whatever the table has."""

import csv
import math
import re
from pathlib import Path

import pytest

from murmur.aggregation.algorithm.files import write_tensors
from murmur.protocol.study_results import Outdated
from murmur.simulation import simulate
from murmur.studies.plan import regression, statistics
from murmur.studies.site import StudySite
from murmur.study_results import RegressionResult, load_result
from murmur.tables import blocks
from murmur.tables.study import load_study

from ..command import murmur

STUDY = """
name = "made"
outcome = "ill"
[columns]
age = { type = "whole", unit = "years", range = [0, 120] }
crp = { unit = "mg/L", range = [0, 100] }
sex = { categories = ["f", "m"] }
ill = { type = "yes/no" }
"""
MAP = """
[columns]
age = { from = "Alter" }
crp = { from = "CRP", unit = "mg/dL" }
sex = { from = "Geschlecht", values = { w = "f" } }
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A fitted model in fit.safetensors, statistics in stats.safetensors, and a mapping for new.csv."""
    import numpy as np

    folder, draw = tmp_path_factory.mktemp("fitted"), np.random.default_rng(3)
    (folder / "made.toml").write_text(STUDY)
    for site in range(3):
        lines = ["age,crp,sex,ill"]
        for _ in range(60):
            age, crp, sex = draw.integers(20, 90), draw.uniform(1, 60), draw.integers(2)
            ill = draw.random() < 1 / (1 + math.exp(4 - 0.05 * age - 0.03 * crp - 0.5 * sex))
            lines.append(f"{age},{crp:.1f},{'fm'[sex]},{'yes' if ill else 'no'}")
        (folder / f"{site}.csv").write_text("\n".join(lines))
        (folder / f"{site}.toml").write_text(f'study = "made.toml"\ntable = "{site}.csv"\n')
    (folder / "map.toml").write_text(MAP)
    sites = {f"site-{site}": StudySite(folder / f"{site}.toml") for site in range(3)}
    study = load_study(folder / "made.toml")
    for name, algorithm in (("fit", regression(study, "ill ~ age + crp + sex")), ("stats", statistics(study))):
        model = simulate(sites, algorithm=algorithm, rounds=30, secure="ideal").state_dict()
        write_tensors(folder / f"{name}.safetensors", model)
    return folder


def risk(folder: Path, age: float, crp: float, sex: str) -> float:
    """By hand, from the coefficients that the result has."""
    result = load_result(folder / "fit.safetensors").to_dict()
    constant, of_age, of_crp, of_man = (one["coefficient"] for one in result["estimates"])
    return 1 / (1 + math.exp(-(constant + of_age * age + of_crp * crp + of_man * (sex == "m"))))


def predict(folder: Path, text: str, *, version: str = "fit") -> list[dict[str, str]]:
    (folder / "new.csv").write_text(text, encoding="cp1252")
    out = folder / "out.csv"
    model = folder / f"{version}.safetensors"
    done = murmur("predict", model, folder / "new.csv", "--map", folder / "map.toml", "--out", out)
    assert done.code == 0, done.err
    with out.open(encoding="utf-8-sig", newline="") as file:
        return [row | {"risk": row["risk"].replace(",", ".")} for row in csv.DictReader(file, delimiter=";")]


@pytest.mark.release
def test_each_row_keeps_its_cells_and_gets_a_risk_or_the_reason_why_not(folder: Path):
    rows = predict(folder, "Name;Alter;CRP;Geschlecht\n=Müller;61;2,5;w\nB;47;;m\nC;;;m\n")
    assert [row["Name"] for row in rows] == ["'=Müller", "B", "C"]
    assert float(rows[0]["risk"]) == pytest.approx(risk(folder, 61, 25, "f"), abs=1e-6)
    assert [(row["risk"], row["missing"]) for row in rows[1:]] == [("", "crp"), ("", "age, crp")]


@pytest.mark.slow
def test_a_large_table_is_read_in_blocks_with_the_same_result(folder: Path, monkeypatch: pytest.MonkeyPatch):
    text = "Klinik A\n\nAlter;CRP;Geschlecht;Notiz\n" + '61;2;w;"a;\nb"\n47;3;m;\n' * 30 + "50;1,25;m;ä\n" * 5
    whole = predict(folder, text)
    monkeypatch.setattr(blocks, "SAMPLE_BYTES", 120)
    monkeypatch.setattr(blocks, "BLOCK_ROWS", 7)
    (folder / "map.toml").write_text('encoding = "cp1252"\n' + MAP)
    assert predict(folder, text) == whole and len(whole) == 65
    assert float(whole[-1]["risk"]) == pytest.approx(risk(folder, 50, 12.5, "m"), abs=1e-6)
    for bad, said in (
        ("61;2;w\n", "row 69 has 3 cells, the header 4"),
        ("610;2;w;\n", "row 69: 610 years is outside"),
        ("61;2.5;w;\n", "2.5"),  # the blocks before had a decimal comma
        ("Alter;CRP;Geschlecht;Notiz\n", "repeats the column names"),
    ):
        (folder / "new.csv").write_text(text.replace('"a;\nb"', "") + bad, encoding="cp1252")
        kept = (folder / "out.csv").read_bytes()
        done = murmur(
            "predict",
            folder / "fit.safetensors",
            folder / "new.csv",
            "--map",
            folder / "map.toml",
            "--out",
            folder / "out.csv",
        )
        assert done.code == 1 and said in done.err, done
        assert (folder / "out.csv").read_bytes() == kept  # no half a file


def fit(folder: Path, *options: str) -> str:
    maps = [folder / f"{site}.toml" for site in range(3)]
    model = folder / "other.safetensors"
    done = murmur("study", "fit", folder / "made.toml", "ill ~ crp", *maps, "--out", model, *options)
    assert done.code == 0, done.err
    return done.out


@pytest.mark.release
def test_a_model_of_a_subgroup_names_its_filter_and_predicts_only_within_it(folder: Path):
    fit(folder, "--where", "age >= 40")
    rows = predict(folder, "Alter;CRP;Geschlecht\n40;2;w\n39;2;w\n;2;w\n", version="other")
    assert [(bool(row["risk"]), row["missing"]) for row in rows] == [
        (True, ""),
        (False, "outside the filter age >= 40"),
        (False, "age"),
    ]
    done = murmur("predict", folder / "other.safetensors", folder / "0.csv", "--out", folder / "out.csv")
    assert "other.safetensors, logistic regression ill ~ crp\n" in done.out and "sites with age ≥ 40 years." in done.out
    young_count = sum(int(line.split(",")[0]) < 40 for line in (folder / "0.csv").read_text().splitlines()[1:])
    assert f"population (age ≥ 40 years) have no prediction: {young_count} of 60." in done.out

    model = load_result(folder / "other.safetensors")
    assert isinstance(model, RegressionResult)
    with pytest.warns(UserWarning, match="logistic regression ill ~ crp: Rows outside the model's population"):
        assert model.predict(folder / "0.csv", folder / "out.csv") == (60, young_count)


@pytest.mark.release
def test_a_filter_is_not_checked_without_its_columns_and_the_prediction_says_so(folder: Path):
    fit(folder, "--where", "age >= 40 & crp > 5")
    rows = predict(folder, "CRP;Notiz\n2;a\n0,2;b\n", version="other")
    assert [(bool(row["risk"]), row["missing"]) for row in rows] == [
        (True, "filter not checked: age >= 40"),
        (False, "outside the filter crp > 5, filter not checked: age >= 40"),
    ]

    (folder / "new.csv").write_text("crp,Alter\n20,30\n20,50\n")
    command = ("predict", folder / "other.safetensors", folder / "new.csv", "--out", folder / "out.csv")
    assert "This was not checked, because the table lacks age" in murmur(*command).out
    (folder / "age.toml").write_text('[columns]\nage = { from = "Alter" }')
    mapped = murmur(*command, "--map", folder / "age.toml").out
    assert "not checked" not in mapped and "have no prediction: 1 of 2." in mapped


def test_a_saved_model_keeps_its_warnings_and_predictions_say_that_it_is_outdated(folder: Path):
    model = load_result(folder / "fit.safetensors")
    model.save(folder / "same.safetensors")
    assert (folder / "same.safetensors").read_bytes() == (folder / "fit.safetensors").read_bytes()

    marks = {"to_check": {"crp": ["b"]}, "outdated": Outdated(remapped={"crp": ["b"]})}
    model.model_copy(update=marks).save(folder / "old.safetensors")
    printed = murmur("predict", folder / "old.safetensors", folder / "0.csv", "--out", folder / "out.csv").out
    assert "outdated: sites have since changed the mapping of crp (b)" in printed
    assert load_result(folder / "old.safetensors").to_check == {"crp": ["b"]}


@pytest.mark.release
def test_a_model_with_site_effects_predicts_once_it_is_fitted_without_them(folder: Path):
    command = ("predict", folder / "other.safetensors", folder / "0.csv", "--out", folder / "out.csv")
    fit(folder, "--site-effects")
    assert "Repeat the fit without --site-effects" in murmur(*command).err
    fit(folder)
    assert murmur(*command).code == 0


@pytest.mark.release
def test_the_intercept_has_no_interval_among_those_of_odds_ratios_and_no_note_is_repeated(folder: Path):
    printed = fit(folder)
    header, intercept, crp = (line.split() for line in printed.splitlines()[1:4])
    assert header[:3] == ["term", "coefficient", "SE"] and "to" in crp
    assert intercept[0] == "intercept" and len(intercept) == 4
    assert printed.count("ROC curve") == 1


def test_quartiles_have_three_digits_of_their_spread(folder: Path):
    printed = murmur("study", "result", folder / "stats.safetensors").out
    assert "mean ± SD" in printed and re.search(r"crp.* \d+\.\d, \d+\.\d, \d+\.\d ", printed)


def test_statistics_predict_nothing(folder: Path):
    done = murmur("predict", folder / "stats.safetensors", folder / "0.csv", "--out", folder / "out.csv")
    assert done.code == 1 and "statistics, which can't predict" in done.err


@pytest.mark.parametrize("first", [200, blocks.SAMPLE_BYTES], ids=["in blocks", "at once"])
def test_units_encodings_and_other_columns_are_respected(folder: Path, first: int, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(blocks, "SAMPLE_BYTES", first)
    monkeypatch.chdir(folder)
    table = "age;crp;sex;change;note\nyears;mg/L;;;\n" + "61;5;f;-1,5;a, b, c, d, e, f, g\n" * 20
    Path("new.csv").write_text(table, encoding="utf-16")
    assert not murmur("predict", "fit.safetensors", "new.csv", "--out", "risk.csv").err
    assert Path("risk.csv").read_text().count("61;5;f;-1,5;") == 20
    Path("new.csv").write_text(table.replace("mg/L", "mg/dL"))
    assert "the table states mg/dL" in murmur("predict", "fit.safetensors", "new.csv", "--out", "risk.csv").err


@pytest.mark.parametrize(
    ("table", "written"),
    [
        ("age,crp,sex\n61,2.5,f\n", "age,crp,sex,risk,missing\n61,2.5,f,0."),
        ("age;crp;sex\n61;2,5;f\n", "age;crp;sex;risk;missing\n61;2,5;f;0,"),
        ("age;crp;sex\n61;2.5;f\n", "age;crp;sex;risk;missing\n61;2.5;f;0."),
        ("age,crp,sex,nom\n61,2,f,Zoé\n", "\ufeffage,crp,sex,nom,risk,missing\n61,2,f,Zoé,0."),
    ],
)
def test_the_spreadsheet_that_saved_a_table_opens_its_predictions(folder: Path, table: str, written: str):
    (folder / "new.csv").write_text(table)
    murmur("predict", folder / "fit.safetensors", folder / "new.csv", "--out", folder / "risk.csv")
    assert (folder / "risk.csv").read_text().startswith(written)


def test_a_table_without_rows_keeps_its_header(folder: Path):
    import duckdb

    table = folder / "none.parquet"
    with duckdb.connect() as database:
        database.sql("SELECT 61 AS age, 2.5 AS crp, 'f' AS sex LIMIT 0").write_parquet(str(table))
    murmur("predict", folder / "fit.safetensors", table, "--out", folder / "risk.csv")
    assert (folder / "risk.csv").read_text() == "age,crp,sex,risk,missing\n"


def test_the_rows_of_a_redcap_export_are_joined_as_in_the_study(folder: Path):
    table, mapping, out = folder / "export.csv", folder / "export.toml", folder / "risk.csv"
    header = "record_id,redcap_repeat_instrument,redcap_repeat_instance,age,sex,crp\n"
    table.write_text(header + "7,,,61,f,\n7,lab,2,,,30\n7,lab,1,,,20\n8,,,47,m,\n")

    def predicted(columns: str) -> list[list[str]] | str:
        mapping.write_text(f'rows = "joined"\n[columns]\n{columns}')
        done = murmur("predict", folder / "fit.safetensors", table, "--map", mapping, "--out", out)
        return done.err or [*csv.reader(out.read_text().splitlines())]

    assert "1 records have several values: set pick" in predicted("")
    assert predicted('crp = { pick = "last" }') == [
        ["record_id", "age", "crp", "sex", "risk", "missing"],
        ["7", "61", "30", "f", f"{risk(folder, 61, 30, 'f'):.6g}", ""],
        ["8", "47", "", "m", "", "crp"],
    ]
    table.write_text("record_id,age,crp,s___1,s_complete\n7,61,30,0,0\n8,61,30,0,2\n")
    rows = predicted('sex = { from = "s___1", values = { 0 = "f", 1 = "m" }, empty_form = "missing" }')
    assert [row[-2:] for row in rows[1:]] == [["", "sex"], [f"{risk(folder, 61, 30, 'f'):.6g}", ""]]


def test_a_threshold_marks_the_rows_with_a_high_risk(folder: Path, tmp_path: Path):
    table = tmp_path / "new.csv"
    table.write_text("age,crp,sex\n20,1,f\n89,60,m\n,5,f\n")
    command = ["predict", str(folder / "fit.safetensors"), str(table), "--out", str(tmp_path / "risk.csv")]
    assert "write 7 % as 0.07" in murmur(*command, "--threshold", "50").err

    assert "Rows with a risk of 0.5 or more: 1." in murmur(*command, "--threshold", "0.5").out
    rows = csv.DictReader((tmp_path / "risk.csv").read_text().splitlines())
    assert [row["alert"] for row in rows] == ["no", "yes", ""]
