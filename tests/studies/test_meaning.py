"""Questions that R answers in a surprising way, or that readers misread, get a warning, a note or a refusal."""

from __future__ import annotations

import csv
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from murmur.protocol.errors import OperatorError
from murmur.protocol.study_results.outdated import Outdated
from murmur.studies import plan
from murmur.study_results import result_of
from murmur.web.paper.report import report_sections
from murmur.web.paper.sections import section

from .federation import Federation, Row

DICTIONARY = """
name = "trial"
[columns]
drug = { type = "yes/no" }
died = { type = "yes/no" }
score = { categories = [0, 1, 2] }
days = { unit = "days", range = [0, 4000] }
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
        "local": 1 + index // 50,
        "central": 2 - index // 60,
    }


@pytest.fixture
def trial(tmp_path: Path) -> Federation:
    return Federation(tmp_path, DICTIONARY, {site: [*map(patient, range(100))] for site in "abc"})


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


def test_an_outdated_estimate_is_marked_where_it_is_printed(trial: Federation):
    crude = trial.fit("died ~ drug").model_copy(update={"outdated": Outdated(release=2)})
    alone, _, combined = report_sections([crude, trial.fit("died ~ drug + days")])
    assert alone.parts[0].caption.endswith("outdated)")
    assert [cell for cell in combined.parts[0].rows[-1] if "/" in cell] == ["132/300†", "132/300"]


@pytest.mark.parametrize(
    ("modifier", "filters"),
    [("drug", ["drug == 0", "drug == TRUE"]), ("cut(days, c(-Inf, 1500, Inf))", ["days <= 1500", "days > 1500"])],
)
def test_subgroups_are_found_in_the_spellings_of_r(trial: Federation, modifier: str, filters: list[str]):
    fits = [trial.fit("died ~ score"), trial.fit(f"died ~ score * {modifier}")]
    fits += [trial.run(plan.regression(trial.study, "died ~ score", where=where)) for where in filters]
    subgroups = report_sections(fits)[-1]
    assert "Subgroups: results 3 and 4." in subgroups.notes
    assert "cover all levels of score" in subgroups.parts[0].caption
