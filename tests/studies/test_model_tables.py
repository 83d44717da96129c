"""A report puts crude and adjusted estimates, and subgroups, side by side only if their models are alike."""

import random
from collections.abc import Callable
from functools import cache
from typing import Any

import pytest

from murmur.protocol.study_results import Fit, p_text
from murmur.studies import plan
from murmur.web.paper.parts import Section, effect_text
from murmur.web.paper.report import methods, report_files, report_sections

from .federation import Federation, Row

pytestmark = pytest.mark.slow

DICTIONARY = """
name = "trial"
[columns]
arm = { categories = ["a", "b"], label = "Arm", labels = { a = "Placebo", b = "<b>Drug" } }
sex = { categories = ["f", "m"], label = "Sex", labels = { f = "Female", m = "Male" } }
age = { type = "whole", range = [0, 120], label = "Age" }
died = { type = "yes/no", label = "Death" }
ill = { type = "yes/no" }
"""
Fitter = Callable[..., Fit]


@pytest.fixture(scope="module")
def fit(tmp_path_factory: pytest.TempPathFactory) -> Fitter:
    """Fit each question once, to three sites of 120 people. Ten people at each site have no age."""
    rng = random.Random(0)

    def person(number: int) -> Row:
        row = {"arm": rng.choice("ab"), "sex": rng.choice("fm"), "age": rng.randint(30, 89) if number >= 10 else ""}
        return row | {outcome: rng.choice(("yes", "no")) for outcome in ("died", "ill")}

    tables = {site: [person(number) for number in range(120)] for site in "xyz"}
    study = Federation(tmp_path_factory.mktemp("trial"), DICTIONARY, tables)
    return cache(lambda formula, **options: study.run(plan.regression(study.study, formula, **options)))


def combined(*fits: Fit) -> list[Section]:
    return report_sections(fits)[len(fits) :]


def rows_of(content: Section) -> Any:
    table: Any = content.parts[-1]
    return table.rows


def cells(fit: Fit) -> list[str]:
    """The counts and the estimate of a model's first term."""
    return [f"{fit.events}/{fit.rows}", effect_text(fit.estimates[-1 if fit.site_effects else 1])]


def test_crude_and_adjusted_estimates_have_their_own_counts(fit: Fitter):
    crude, adjusted = fit("died ~ arm"), fit("died~arm + age")
    (content,) = combined(crude, adjusted)
    crude_p, adjusted_p = (p_text(model.estimates[1].p, named=False) for model in (crude, adjusted))
    assert (crude.rows, adjusted.rows) == (360, 330)
    assert rows_of(content)[1:] == [
        ["Arm: Placebo", "", "Reference", "", "", "Reference", ""],
        ["Arm: <b>Drug", *cells(crude), crude_p, *cells(adjusted), adjusted_p],
    ]
    assert content.parts[0].caption.endswith("odds ratios for Death. The adjusted model has the terms Arm and Age.")
    assert "Crude and adjusted estimates are from separate models" in methods([crude, adjusted])


@pytest.mark.matrix(at_most=2)
@pytest.mark.parametrize(
    ("formula", "options"),
    [
        ("ill ~ arm", {}),
        ("died ~ arm", {"event": "no"}),
        ("died ~ arm", {"family": "risk-ratio"}),
        ("died ~ arm", {"where": "age > 60"}),
        ("died ~ arm", {"weights": "age"}),
        ("died ~ arm", {"site_effects": True}),
        ("died ~ arm + offset(age / 100)", {}),
        ("died ~ 0 + age", {}),
        ("died ~ relevel(arm, ref = 'b')", {}),
        ("died ~ spline(age, knots = [45, 60, 75])", {}),
    ],
)
def test_another_kind_of_model_is_not_the_crude_one(fit: Fitter, formula: str, options: dict[str, Any]):
    assert combined(fit(formula, **options), fit("died~arm + age")) == []


def test_a_term_of_an_interaction_is_not_an_adjusted_estimate(fit: Fitter):
    assert combined(fit("died ~ arm"), fit("died ~ arm * sex")) == []


def test_a_combined_table_keeps_the_marks_and_warnings_of_its_models(fit: Fitter):
    adjusted = fit("died ~ age + arm", site_effects=True).model_copy(update={"padded": True, "waiting": True})
    (content,) = combined(fit("died ~ arm", errors="robust"), adjusted)
    assert rows_of(content)[2][4] == f"{adjusted.events}/330*" and "* Padded" in content.parts[0].caption
    assert "Adjusted: logistic regression with site effects (result 2)." in content.notes
    assert "Result 1: Standard errors are robust (sandwich estimator)." in content.notes
    assert any(warning.startswith("Result 2: A table has changed.") for warning in content.warnings)


@pytest.mark.release
@pytest.mark.parametrize(
    ("modifier", "filters"),
    [
        ("sex", ["sex in ['f']", "sex == 'Male'"]),
        ("I(age >= 60)", ["age < 60", "60 <= age"]),
        ("cut(age, [50, 70])", ["age <= 50", "age <= 70 & age > 50", "age > 70"]),
    ],
)
def test_subgroups_have_counts_and_a_test_of_interaction(fit: Fitter, modifier: str, filters: list[str]):
    overall, interaction = fit("died ~ arm"), fit(f"died ~ arm * {modifier}")
    subgroups = [fit("died ~ arm", where=where) for where in filters]
    results = [overall, interaction, *reversed(subgroups)]
    (content,) = combined(*results)

    _header, heading, *rows = rows_of(content)
    test = interaction.tests[-1] if len(filters) > 2 else interaction.estimates[-1]
    assert heading[3] == p_text(test.p, named=False)
    assert [row[1:3] for row in rows] == [cells(model) for model in (*subgroups, overall)]
    assert sum(subgroup.rows for subgroup in subgroups) == interaction.rows

    files = report_files("trial", results)
    assert all(cells(subgroup)[0] in files[f"{len(results) + 1}-subgroups.svg"].decode() for subgroup in subgroups)
    assert b"<b>" not in files["report.html"]


def test_a_filter_that_is_no_level_of_the_interaction_is_no_subgroup(fit: Fitter):
    models = [fit("died ~ arm"), fit("died ~ arm * I(age >= 60)"), fit("died ~ arm", where="age > 60")]
    assert combined(*models) == []

    (content,) = combined(*models, fit("died ~ arm", where="age < 60"))
    assert rows_of(content)[3] == ["  yes", "", "not estimated", ""]


@pytest.mark.release
def test_a_subgroup_needs_the_terms_of_the_overall_model(fit: Fitter):
    overall, interaction = fit("died ~ arm + age + sex"), fit("died ~ arm * sex + age")
    assert combined(overall, interaction, fit("died ~ arm", where="sex == 'Male'")) == []

    (content,) = combined(overall, interaction, fit("died ~ arm + age", where="sex == 'Male'"))
    assert content.parts[0].caption.endswith("Adjusted for Age and Sex.")


def test_subgroups_hide_their_counts_if_the_overall_count_is_rounded(fit: Fitter):
    """Table 1 may have the exact total, so their difference from it would show a few people without a sex."""
    overall = fit("died ~ arm + sex")
    rounded = overall.model_copy(update={"rows": overall.rows - 10, "rounded_to": 10})
    within = [fit("died ~ arm", where=f"sex == '{code}'") for code in "fm"]
    (exact,) = combined(overall, fit("died ~ arm * sex"), *within)
    (hidden,) = combined(rounded, fit("died ~ arm * sex"), *within)

    counts = f"{within[0].events}/{within[0].rows}"
    assert counts in str(rows_of(exact)) and not exact.warnings
    assert counts not in str(rows_of(hidden)) and "may differ" in hidden.warnings[0]
