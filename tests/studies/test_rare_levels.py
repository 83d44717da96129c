"""A rare level is merged with a neighbour, and a whole report does not reveal it."""

import shlex
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from murmur.protocol.errors import OperatorError
from murmur.protocol.study_results import WARNINGS
from murmur.studies import plan
from murmur.studies.disclosure.levels import Levels
from murmur.studies.predict import load_model
from murmur.studies.report import paragraph
from murmur.tables.columns import Column, has_given_order
from murmur.web.paper.comparable import reported_fits

from .federation import Federation, Row
from .published import Reading, isolated_in_report

pytestmark = pytest.mark.slow

LEVELS = "abcdef"
DICTIONARY = """name = "trial"
differences = "log"
outcome = "died"
[columns]
kind = { categories = ["a", "b", "c", "d", "e", "f"], labels = { b = "Second" }, ordered = true }
rare = { type = "yes/no" }
age = { range = [0, 120] }
urine = { range = [0, 10] }
days = { range = [0, 1000] }
died = { type = "yes/no" }
"""
COMMON = (30, 30)


def cohort(folder: Path, **survivors_and_deaths: tuple[int, int]) -> Federation:
    """Four sites that share the people of each level evenly. Three people have the rare condition."""
    rng = np.random.default_rng(0)
    rows: list[Row] = [
        {"kind": level, "died": died, "age": rng.uniform(30, 90), "days": rng.integers(1, 900), "rare": 0}
        for level, counts in survivors_and_deaths.items()
        for died, count in enumerate(counts)
        for _ in range(count)
    ]
    for row in rows[:3]:
        row["rare"] = 1
    return Federation(folder, DICTIONARY, {site: rows[n::4] for n, site in enumerate("wxyz")})


def coefficients(fit: Any) -> list[float]:
    return [number for estimate in fit.estimates for number in (estimate.coefficient, estimate.error)]


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("outcome", ["died", "Surv(days, died)"])
@pytest.mark.parametrize("rare_counts", [(1, 0), (40, 3), (40, 0)], ids=["few people", "few events", "no event"])
def test_a_rare_level_gives_the_fit_of_the_recoded_table(tmp_path: Path, outcome: str, rare_counts: tuple[int, int]):
    study = cohort(tmp_path / "asked", a=COMMON, b=rare_counts, d=(40, 20), e=(20, 40))
    fit = study.fit(f"{outcome} ~ age + kind")
    assert (fit.merged_levels, fit.unused) == ({"kind": [["b", "d"]]}, {"kind": ["c", "f"]})
    assert fit.estimates[-2].label == "kind: Second + d"
    assert "too few people or sites had it or one of its outcomes: kind = Second + d." in paragraph(fit)
    assert fit.events_text(fit.estimates[-2]) == f"{rare_counts[1] + 20}/{sum(rare_counts) + 60}"

    recoded = {
        site: [row | {"kind": row["kind"].replace("b", "d")} for row in rows] for site, rows in study.tables.items()
    }
    expected = Federation(tmp_path / "recoded", DICTIONARY, recoded).fit(f"{outcome} ~ age + kind")
    assert coefficients(fit) == pytest.approx(coefficients(expected)) and not expected.merged_levels


@pytest.mark.release
@pytest.mark.parametrize("outcome", ["died", "Surv(days, died)"])
@pytest.mark.parametrize(("rare_level", "levels"), [("b", ["kind: e"]), ("a", [])])
def test_no_comparison_with_alphabetical_neighbours_is_reported(
    tmp_path: Path, outcome: str, rare_level: str, levels: list[str]
):
    ordered = cohort(tmp_path / "ordered", **dict.fromkeys("abde", COMMON) | {rare_level: (1, 1)})
    study = Federation(tmp_path / "alphabet", DICTIONARY.replace(", ordered = true", ""), ordered.tables)
    fit = study.fit(f"{outcome} ~ age + kind")
    assert [estimate.term for estimate in fit.estimates if estimate.column] == ["age", *levels]
    assert all(estimate in ordered.fit(fit.formula).estimates for estimate in fit.estimates[-1:])
    assert "no comparison with them is reported" in paragraph(fit) and " + " not in paragraph(fit)
    assert not fit.tests and not reported_fits([fit])
    if not levels:
        with pytest.raises(OperatorError, match="alphabetical order"):
            study.fit(f"{outcome} ~ age * kind")
    with pytest.raises(OperatorError, match="alphabetical order"):
        study.run(plan.survival(study.study, "Surv(days, died) ~ kind"))


@pytest.mark.parametrize(
    ("categories", "is_given"),
    [
        ("Mild,None,Severe", False),
        ("None,Mild,Severe", True),
        ("1,2,3", True),
        ("20-39,40-59,>=60", True),
        ("Stage I,Stage IIa,Stage IV", True),
        ("Stage I,Stage IV,[Discrepancy]", False),
        ("18-65,<18,>65", False),
        ("1 month,1 week,1 year", False),
        ("T1,T10,T2", False),
        ("basic.4y,basic.6y,illiterate", False),
    ],
)
def test_an_order_is_given_by_a_person_or_by_numbers(categories: str, is_given: bool):
    assert has_given_order(Column(categories=categories.split(","))) == is_given


def test_a_merged_reference_and_the_last_level_predict_like_their_partners(tmp_path: Path):
    study = cohort(tmp_path, a=(2, 1), b=(40, 20), c=(20, 40), d=(1, 1))
    fit = study.fit("died ~ relevel(kind, ref = 'd')")
    assert [*fit.references.values()] == ["c + d"]

    model, _ = load_model(study.model)
    assert model({"kind": np.arange(5.0)}) == pytest.approx([21 / 63, 21 / 63, 41 / 62, 41 / 62, np.nan], nan_ok=True)


def test_a_rare_condition_leaves_the_model_with_a_warning(tmp_path: Path):
    study = cohort(tmp_path, a=COMMON, b=COMMON)
    fit = study.fit("died ~ age * rare")
    assert coefficients(fit) == pytest.approx(coefficients(study.fit("died ~ age")))
    assert ("dropped", {"columns": "rare"}) in fit.note_values() and "dropped" in WARNINGS

    with pytest.raises(OperatorError, match="among the complete rows, rare: yes has fewer than 5 people"):
        study.fit("died ~ rare")


def test_a_level_that_another_term_tells_apart_is_not_merged(tmp_path: Path):
    study = cohort(tmp_path, a=COMMON, b=(1, 1), c=COMMON)
    with pytest.raises(OperatorError, match="kind: b has fewer than 5 people"):
        study.fit("died ~ kind + I(age * as.numeric(kind))")


def test_a_refusal_names_all_causes_and_the_missing_values(tmp_path: Path):
    study = cohort(tmp_path, a=(90, 90), b=(200, 3), c=(90, 90))
    for site, rows in study.tables.items():
        for index, row in enumerate(rows):
            row["urine"] = None if (index % 2 and row["kind"] != "b") or index % 3 == 1 else index % 7
        study.write(site)

    with pytest.raises(OperatorError) as refusal:
        study.run(plan.regression(study.study, "died ~ kind + rare + urine", merge_rare=False))
    causes = refusal.value.detail
    assert causes.startswith("there are 2 causes. (1) among the complete rows, rare: yes has")
    assert "(2) among the complete rows, an outcome in a category of kind has" in causes
    assert causes.endswith("Missing values of urine remove many rows, which may be the cause")
    assert study.run(plan.regression(study.study, "died ~ urine", merge_rare=False)).rows > 200


def test_the_server_never_gets_the_outcomes_of_a_small_level(tmp_path: Path):
    study = cohort(tmp_path, a=COMMON, b=(3, 1), c=(40, 20))
    study.fit("died ~ kind")
    counted_people = {int(people) for total in study.sums if "cells" in total for people in total["cells"][:, 0]}
    assert {4, 21, 43} <= counted_people and counted_people.isdisjoint({1, 3})


def test_curves_merge_a_small_group(tmp_path: Path):
    study = cohort(tmp_path, a=COMMON, b=(1, 1), c=COMMON)
    result = study.run(plan.survival(study.study, "Surv(days, died) ~ kind"))
    assert [(curve.label, curve.rows) for curve in result.curves] == [("a", 60), ("Second + c", 62)]
    assert any("kind = Second + c" in note for note in result.notes)
    with pytest.raises(OperatorError, match="the group Second has fewer than 5"):
        study.run(plan.survival(study.study, "Surv(days, died) ~ kind", merge_rare=False))


def test_the_remedy_for_a_small_group_of_a_table_works_and_reveals_nothing(tmp_path: Path):
    study = cohort(tmp_path, a=(1, 1), b=COMMON, c=COMMON)
    with pytest.raises(OperatorError, match="compare one group with all others") as refusal:
        study.run(plan.statistics(study.study, by="kind", columns=["died"]))

    by = shlex.split(refusal.value.detail.partition("--by")[2])[0]
    questions = [plan.statistics(study.study, by=by, columns=["died"]), plan.statistics(study.study, columns=["kind"])]
    assert not isolated_in_report([Reading(study, question, study.run(question)) for question in questions])


@pytest.mark.parametrize(("deaths", "is_near"), [(3, True), (5, False)])
def test_a_filter_that_excludes_few_events_gets_a_warning(tmp_path: Path, deaths: int, is_near: bool):
    study = cohort(tmp_path, a=COMMON, b=(20, deaths), c=COMMON)
    fit = study.run(plan.regression(study.study, "died ~ age", where="kind != 'b'"))
    assert any("subtract" in note for note in fit.notes) == is_near and "subtract" not in paragraph(fit)


def test_events_by_level_are_suppressed_if_a_table_of_all_rows_has_a_few_more(tmp_path: Path):
    study = cohort(tmp_path, a=COMMON, b=COMMON)
    for site, rows in study.tables.items():
        for row in (*rows[:4], rows[-1]):
            row["age"] = None
        study.write(site)
    assert study.fit("died ~ kind").level_counts and not study.fit("died ~ kind + age").level_counts


def reveals_few_people(folder: Path, seed: int) -> bool:
    """Whether the tables, regressions and curves of one variable together isolate a few people."""
    rng = np.random.default_rng(seed)
    sizes = {level: tuple(rng.choice([0, 1, 3, 6, 25, 40], 2, p=[0.1, 0.1, 0.1, 0.1, 0.3, 0.3])) for level in LEVELS}
    study = cohort(folder / str(seed), **sizes)
    questions = [
        plan.statistics(study.study, columns=["kind", "died"]),
        plan.statistics(study.study, by="died", columns=["kind"]),
        plan.regression(study.study, "died ~ kind"),
        plan.regression(study.study, "died ~ kind", "linear"),
        plan.regression(study.study, "Surv(days, died) ~ kind"),
        plan.survival(study.study, "Surv(days, died) ~ kind"),
    ]

    readings: list[Reading] = []
    for question in questions:
        with suppress(OperatorError):
            readings.append(Reading(study, question, study.run(question)))
    assert readings
    return bool(isolated_in_report(readings))


@pytest.mark.release
@pytest.mark.parametrize("first_seed", [0, 12])
def test_no_combination_within_a_whole_report_isolates_a_rare_level(tmp_path: Path, first_seed: int):
    assert [seed for seed in range(first_seed, first_seed + 12) if reveals_few_people(tmp_path, seed)] == []


def test_tables_that_suppress_another_partner_would_reveal_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(Levels, "with_partners", lambda self: self.is_rare)
    assert any(reveals_few_people(tmp_path, seed) for seed in range(10))
