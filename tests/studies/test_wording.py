"""Results repeat their filters and derived variables in labels, and count unknown values apart."""

import tomllib
from pathlib import Path

import pytest

from murmur.protocol.study_results.base import Exclusion
from murmur.studies import plan
from murmur.studies.formulas.expressions import parse_variable
from murmur.tables.study import Study
from murmur.web.paper.flow_chart import flow_chart
from murmur.web.paper.questions import question_of

from .federation import Federation, Row

DICTIONARY = """name = "trial"
[columns]
age = { label = "Age", unit = "years", range = [0, 120] }
drug = { label = "Drug", type = "yes/no" }
status = { label = "Status", categories = [0, 1, 2], labels = { 0 = "censored", 1 = "transplant", 2 = "dead" } }
"""


def trial(folder: Path, ages: list[int | str]) -> Federation:
    """Return three sites, each with these ages and 60 patients who are 70."""
    rows: list[Row] = [{"age": age, "drug": n % 2, "status": n % 3} for n, age in enumerate([*[70] * 60, *ages])]
    return Federation(folder / "study", DICTIONARY, dict.fromkeys("abc", rows))


@pytest.mark.parametrize(
    ("text", "label"),
    [
        ("status != 0", "Status = transplant or dead"),
        ("65 <= age & !drug", "Age ≥ 65 years and Drug = no"),
        ("!(age > 65 & drug)", "Age ≤ 65 years or Drug = no"),
        ("status in [1, 2] & drug", "(Status = transplant or dead) and Drug = yes"),
        ("!(status in [1, 2])", "Status = censored or missing"),
        ("!is.na(age)", "Age known"),
        ("ifelse(status == 2, 0, 1)", "Status = censored or transplant"),
        ("log((age - 1) / (2 * age))", "log((Age - 1) / (2 × Age))"),
        ("cut(age, [60])", "Age (years)"),
    ],
)
def test_a_derived_variable_is_labelled_by_its_meaning(text: str, label: str):
    study = Study.model_validate(tomllib.loads(DICTIONARY))
    assert parse_variable(text, study).column.label == label


@pytest.mark.release
def test_a_derived_outcome_reads_well_and_can_have_a_name(tmp_path: Path):
    study = trial(tmp_path, [])
    assert study.fit("status != 0 ~ drug").target == "Status = transplant or dead"

    named = study.fit('I(status != 0, label = "Failure") ~ drug')
    assert named.target == "Failure"
    assert "“Failure” stands for Status = transplant or dead." in named.notes


@pytest.mark.release
def test_ones_and_zeros_suit_a_logistic_regression_and_give_risk_differences(tmp_path: Path):
    study = trial(tmp_path, [])
    logistic = study.fit("ifelse(status == 2, 1, 0) ~ drug", "logistic")
    assert (logistic.events, logistic.estimates[0].coefficient) == (60, pytest.approx(-0.693147))
    assert study.run(plan.analysis_of(study.study, question_of(logistic))).events == 60

    for outcome in ("status == 2", "as.numeric(status == 2)"):
        linear = study.fit(f"{outcome} ~ drug", "linear")
        assert [estimate.coefficient for estimate in linear.estimates] == pytest.approx([1 / 3, 0], abs=1e-9)


@pytest.mark.parametrize("where", ["age >= 65", "age in [70]"])
def test_unknown_values_are_counted_apart_from_excluded_ones(tmp_path: Path, where: str):
    study = trial(tmp_path, [*[50] * 10, *[""] * 20])
    table = study.run(plan.statistics(study.study, where=where, columns=["drug"]))
    assert (table.screened, table.exclusions[0].rows, table.exclusions[0].unknown) == (270, 90, 60)
    assert [rows for _, rows in table.exclusions[0].reasons()] == [30, 60]
    assert "Unknown whether Age" in flow_chart(table)


@pytest.mark.parametrize(("young", "unknown"), [(10, 1), (1, 10)])
def test_a_count_with_a_small_part_is_shown_whole(tmp_path: Path, young: int, unknown: int):
    study = trial(tmp_path, [*[50] * young, *[""] * unknown])
    table = study.run(plan.statistics(study.study, where="age >= 65", columns=["drug"]))
    assert table.exclusions[0].unknown is None
    assert table.exclusions[0].reasons() == [("Age < 65 years, or unknown", 33)]
    assert table.to_dict()["where_label"] == "Age ≥ 65 years"


def test_an_exclusion_of_an_earlier_release_says_that_it_includes_unknown_values():
    assert Exclusion(condition="age >= 65", rows=90).reasons() == [("Not age >= 65, or unknown", 90)]


def test_a_note_says_why_a_site_is_not_in_the_heterogeneity(tmp_path: Path):
    rows: list[Row] = [{"age": 40 + n, "drug": n % 2, "status": 0} for n in range(30)]
    tables = dict.fromkeys("abcd", rows) | {"e": [row | {"drug": 1} for row in rows]}
    study = Federation(tmp_path / "study", DICTIONARY, tables)
    fit = study.run(plan.regression(study.study, "age ~ drug", site_effects=True))
    assert (fit.heterogeneity[0].sites, fit.sites) == (4, 5)
    assert any(note.startswith("The heterogeneity of some terms is that of fewer sites.") for note in fit.notes)
