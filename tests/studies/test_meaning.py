"""Questions that R answers in a surprising way, or that readers misread, get a warning, a note or a refusal."""

import csv
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from murmur.protocol.errors import OperatorError
from murmur.protocol.study_results.outdated import Outdated
from murmur.studies import plan
from murmur.study_results import result_of
from murmur.tables.study import load_study
from murmur.web.paper.report import report_sections
from murmur.web.paper.sections import section

from .federation import Federation, Row

pytestmark = pytest.mark.slow

DICTIONARY = """
name = "trial"
[columns]
drug = { type = "yes/no" }
died = { type = "yes/no" }
score = { categories = [0, 1, 2] }
days = { unit = "days", range = [0, 4000] }
months = { unit = "months", range = [0, 200] }
coded = { type = "yes/no", codes = { 1 = "no", 2 = "yes" } }
reversed = { type = "yes/no", categories = ["yes", "no"] }
grade = { type = "whole", range = [1, 3] }
seen = { type = "date" }
local = { categories = [1, 2], labels = { 1 = "Positive", 2 = "Negative" } }
central = { categories = [1, 2], labels = { 1 = "Negative", 2 = "Positive" } }
"""


def patient(index: int) -> Row:
    return {
        "drug": index % 2,
        "died": int(index % 7 < 3),
        "score": (0, 1, 2, 2, None)[index % 5],
        "days": 30 * index,
        "seen": f"2020-01-0{1 + index % 4}",
        "months": index % 13,
        "coded": 1 + index % 2,
        "reversed": index % 2,
        "grade": 2 + index // 40 % 2 if index else None,
        "local": "Positive" if index < 50 else "Negative",
        "central": 2 - index // 60,
    }


@pytest.fixture
def trial(tmp_path: Path) -> Federation:
    return Federation(tmp_path, DICTIONARY, {site: [*map(patient, range(100))] for site in "abc"})


@pytest.mark.release
@pytest.mark.parametrize(
    "question",
    [
        partial(plan.regression, formula="score in [0, 1] ~ drug"),
        partial(plan.regression, formula="died ~ ifelse(score in [0, 1], 1, 0)"),
        partial(plan.statistics, by="score in [0, 1]", columns=["drug"]),
        partial(plan.survival, formula="Surv(days, died) ~ I(score in [0, 1])"),
    ],
)
def test_missing_values_that_count_as_not_listed_get_a_warning(trial: Federation, question: Any):
    as_in_r = trial.run(question(trial.study))
    assert as_in_r.rows == 300
    assert "add the filter !is.na(score)" in " ".join(section(as_in_r).warnings)

    filtered = trial.run(question(trial.study, where="!is.na(score)"))
    assert (filtered.rows, filtered.missing_as_unlisted) == (240, [])


def test_columns_whose_codes_have_other_labels_are_not_compared(trial: Federation):
    with pytest.raises(OperatorError, match="1 is 'Positive' in local and 'Negative' in central"):
        plan.statistics(trial.study, where="local == central")
    agree = 'local == "Positive" & central == "Positive" | local == "Negative" & central == "Negative"'
    assert trial.run(plan.statistics(trial.study, where=agree, columns=["drug"])).rows == 270


def test_a_list_of_dates_needs_quotes(trial: Federation):
    with pytest.raises(OperatorError, match="20200101 is not a date"):
        plan.statistics(trial.study, where="seen in [20200101]")
    assert trial.run(plan.statistics(trial.study, where='seen in ["2020-01-01"]', columns=["died"])).rows == 75


def test_a_limited_time_keeps_its_unit(trial: Federation):
    curves = trial.run(plan.survival(trial.study, "Surv(pmin(days, 1825), died & days <= 1825) ~ 1", times=[365]))
    assert (curves.unit, curves.times) == ("days", [365])
    assert trial.run(plan.survival(trial.study, "Surv(days / 365.25, died) ~ 1")).unit == "years"


@pytest.mark.release
def test_a_note_says_which_estimates_depend_on_an_interaction(trial: Federation):
    assert "of drug, local alone are not overall effects" in " ".join(trial.fit("died ~ drug * local + days").notes)
    assert "overall effects" not in " ".join(trial.fit("died ~ drug + local").notes)


def test_each_row_without_a_prediction_has_its_reason(trial: Federation, tmp_path: Path):
    trial.run(plan.regression(trial.study, "died ~ score + log(days)", where="score != 1"))
    (tmp_path / "new.csv").write_text("score,days\n0,9\n1,9\n0,0\n0,\n")
    predictions = result_of(trial.model).write_predictions(tmp_path / "new.csv", tmp_path / "risks.csv")
    assert (predictions.unpredicted, predictions.outside) == (3, 1)

    rows = csv.DictReader((tmp_path / "risks.csv").read_text().splitlines())
    assert [row["missing"] for row in rows] == ["", "score, outside the filter score != 1", "log(days)", "days"]


@pytest.mark.release
def test_an_outdated_estimate_is_marked_where_it_is_printed(trial: Federation):
    crude = trial.fit("died ~ drug").model_copy(update={"outdated": Outdated(release=2)})
    alone, _, combined = report_sections([crude, trial.fit("died ~ drug + days")])
    assert alone.parts[0].caption.endswith("outdated)")
    assert [cell for cell in combined.parts[0].rows[-1] if "/" in cell] == ["132/300†", "132/300"]


@pytest.mark.release
@pytest.mark.parametrize(
    ("modifier", "filters"),
    [("drug", ["drug == 0", "drug == TRUE"]), ("cut(days, c(-Inf, 1500, 9000))", ["days <= 1500", "days > 1500"])],
)
def test_subgroups_are_found_in_the_spellings_of_r(trial: Federation, modifier: str, filters: list[str]):
    fits = [trial.fit("died ~ score"), trial.fit(f"died ~ score * {modifier}")]
    fits += [trial.run(plan.regression(trial.study, "died ~ score", where=where)) for where in filters]
    subgroups = report_sections(fits)[-1]
    assert "Subgroups: results 3 and 4." in subgroups.notes
    assert "cover all levels of score" in subgroups.parts[0].caption


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize(
    ("refused", "message", "remedy"),
    [
        ("I(coded == 1)", "in the codes of coded it means no", 'I(coded == "no")'),
        ("relevel(factor(grade), ref = 2)", "1 has none", 'relevel(factor(grade), ref = "2")'),
        ("days:months + days:drug", r"add \+ days", "days:months + days:drug + days"),
        ("I(days - months)", r"Write \(months\) \* 30.4", "I(days - (months) * 30.4375)"),
        ("ifelse(drug, days, months)", "months in months", "ifelse(drug, days, (months) * 30.4375)"),
        ("poly(grade, 2, raw = TRUE)", "use fewer terms of grade", "grade"),
        ("poly(months + 1990, 2, raw = TRUE)", "subtract a typical value", "poly(months, 2, raw = TRUE)"),
        ("I(days > months)", "days is in days, and months in months", "I(days > (months) * 30.4375)"),
    ],
)
def test_a_term_with_two_meanings_is_refused_with_a_remedy(trial: Federation, refused: str, message: str, remedy: str):
    with pytest.raises(OperatorError, match=message):
        trial.fit(f"died ~ {refused}")
    assert trial.fit(f"died ~ {remedy}").estimates


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("term", ["I(coded == 2)", "as.numeric(reversed)", "I(as.numeric(drug) %in% 1:3)"])
def test_each_spelling_of_yes_gives_the_same_estimate(trial: Federation, term: str):
    expected = trial.fit("days ~ drug").estimates[1].coefficient
    assert trial.fit(f"days ~ {term}").estimates[1].coefficient == pytest.approx(expected) == 30


def test_corrected_labels_read_a_table_of_labels_again(trial: Federation):
    before = trial.fit('days ~ I(local == "Positive")').estimates[1].coefficient
    path = trial.folder / "study.toml"
    path.write_text(DICTIONARY.replace('1 = "Positive", 2 = "Negative"', '2 = "Positive", 1 = "Negative"'))
    trial.study = load_study(path)
    assert trial.fit('days ~ I(local == "Positive")').estimates[1].coefficient == pytest.approx(before) == -1500


@pytest.mark.release
@pytest.mark.parametrize("terms", ["poly(days, 2, raw = TRUE) + drug", "days + drug + I(drug * days)"])
def test_a_slope_that_holds_only_at_zero_is_no_adjusted_estimate(trial: Federation, terms: str):
    assert len(report_sections([trial.fit("died ~ days"), trial.fit(f"died ~ {terms}")])) == 2


def test_subgroups_that_miss_a_few_people_have_no_counts(trial: Federation):
    fits = [trial.fit("died ~ drug"), trial.fit("died ~ drug * factor(grade)")]
    fits += [trial.run(plan.regression(trial.study, "died ~ drug", where=f"grade == {grade}")) for grade in (2, 3)]
    subgroups = report_sections(fits)[-1]
    assert [row[1] for row in subgroups.parts[1].rows[2:]] == ["suppressed", "suppressed", "132/300"]
    assert "not the subgroups' own results" in subgroups.internal_warnings[0]
    assert [record["events"] for record in subgroups.records] == [None, None, 132]

    fits[0] = fits[0].model_copy(update={"rows": 330})  # the three people have many rows
    assert report_sections(fits)[-1].internal_warnings


def test_entry_and_time_need_the_same_unit(trial: Federation):
    with pytest.raises(OperatorError, match="days is in days, and months in months"):
        plan.regression(trial.study, "Surv(months, days, died) ~ drug")


def test_a_prediction_keeps_its_name_if_the_table_has_it_too(trial: Federation, tmp_path: Path):
    trial.fit("died ~ drug")
    (tmp_path / "new.csv").write_text("drug,risk\n0,high\n1,low\n")
    result_of(trial.model).predict(tmp_path / "new.csv", tmp_path / "risks.csv")
    assert (tmp_path / "risks.csv").read_text().splitlines()[0] == "drug,risk (input),risk,missing"
