"""Formulas and filters mean what they mean in R, and nothing else is accepted."""

import math
from datetime import date

import numpy as np
import pytest

from murmur.protocol.errors import OperatorError
from murmur.studies.formulas.expressions import parse_variable
from murmur.studies.formulas.formula import parse_formula
from murmur.studies.formulas.selection import conditions
from murmur.tables.study import Study

NA = math.nan
NUMBER = {"range": [0, 100]}
STUDY = Study.model_validate(
    {
        "name": "made",
        "person": "id",
        "columns": {
            **{name: NUMBER for name in ("a", "b", "y", "blood pressure")},
            **{name: {"type": "date"} for name in ("start", "end")},
            "id": {"type": "text"},
            "n": {"type": "whole", "range": [1, 3]},
            "ill": {"type": "yes/no"},
            "g": {"categories": [2, 1, 3], "labels": {"3": "high"}},
        },
    }
)
DAY = date(2024, 2, 28).toordinal()
ROWS = {"a": [0, 60, 70, NA], "b": [1, 2, NA, 4], "n": [3, 1, 2, NA], "ill": [1, 0, NA, 1], "g": [0, 1, 2, NA]}
ROWS |= {"start": [DAY] * 4, "end": [DAY + 2, DAY, DAY - 1, NA], "blood pressure": [1, 2, 3, 4]}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a - b - 1", [-2, 57, NA, NA]),
        ("-b^2 + 2^3^2 / 2 * ill", [255, -4, NA, 240]),
        ("log10(a / 6)", [NA, 1, math.log10(70 / 6), NA]),
        ("a^0", [1, 1, 1, NA]),
        ("60 < a", [0, 0, 1, NA]),
        ("a >= 60 & b < 3", [0, 1, NA, 0]),
        ("a > 60 or ill", [1, 0, 1, 1]),
        ("!a > 60 & ill == 'Y'", [1, 0, 0, NA]),
        ("g == 1", [0, 1, 0, NA]),
        ("g %in% c(2, 'high')", [1, 0, 1, 0]),
        ("is.na(b)", [0, 0, 1, 0]),
        ("ifelse(a > 0, b, 7)", [7, 2, NA, NA]),
        ("pmin(a, 65)", [0, 60, 65, NA]),
        ("cut(a, [60, 70])", [0, 0, 1, NA]),
        ("cut(a, c(0, 60, 70, Inf), right = FALSE)", [0, 1, 2, NA]),
        ("factor(n)", [2, 0, 1, NA]),
        ("as.factor(n)", [2, 0, 1, NA]),
        ("cut(a, c(0, 60, 70), include.lowest = TRUE)", [0, 0, 1, NA]),
        ("cut(a, c(0, 60, 70), right = FALSE, include.lowest = TRUE)", [0, 1, 1, NA]),
        ("floor(-b / 3)", [-1, -1, NA, -2]),
        ("factor(floor(a / 25))", [0, 2, 2, NA]),
        ("as.numeric(ill)", [1, 0, NA, 1]),
        ("as.numeric(factor(ill))", [2, 1, NA, 2]),
        ("as.numeric(end - start)", [2, 0, -1, NA]),
        ("scale(a, center = 60, scale = 10)", [-6, 0, 1, NA]),
        ("scale(a, 60, FALSE)", [-60, 0, 10, NA]),
        ("log(b, 2)", [0, 1, NA, 2]),
        ("log(base = 4, b)", [0, 0.5, NA, 1]),
        ("log(b * 1000, 10) >= 3", [1, 1, NA, 1]),
        ("days(start, end)", [2, 0, -1, NA]),
        ("end - start", [2, 0, -1, NA]),
        ("end >= '2024-03-01'", [1, 0, 0, NA]),
        ("`blood pressure` * 2", [2, 4, 6, 8]),
    ],
)
def test_an_expression_has_the_values_that_r_gives(text: str, expected: list[float]):
    columns = {name: np.array(values, float) for name, values in ROWS.items()}
    np.testing.assert_allclose(parse_variable(text, STUDY).values(columns), expected)


@pytest.mark.parametrize(
    ("right", "effects", "constant"),
    [
        ("a * b + g", "a b g a:b", True),
        ("(a + b + g)^2 - b:a", "a b g a:g b:g", True),
        ("g:(a + log(b)) - 1", "g:a g:log(b)", False),
        ("0 + g + offset(log(a))", "g", False),
        ("poly(a, 2, raw = TRUE) * g", "a a^2 g a:g a^2:g", True),
        ("1", "", True),
    ],
)
def test_a_formula_expands_as_in_r(right: str, effects: str, constant: bool):
    formula = parse_formula(f"y ~ {right}", STUDY)
    assert [":".join(one.name for one in effect) for effect in formula.effects] == effects.split()
    assert formula.has_intercept == constant


def test_plain_formulas_need_no_backticks_and_surv_names_its_times():
    assert parse_formula("y ~ blood pressure + a", STUDY).columns == ("blood pressure", "a", "y")
    formula = parse_formula("Surv(a, b, g == 3) ~ ill", STUDY)
    assert [one and one.name for one in (formula.entry, formula.time, formula.outcome)] == ["a", "b", "g == 3"]
    assert [one.name for one in conditions("a > 1 & (ill | b > 2) and g != 1", STUDY)] == [
        "a > 1",
        "ill | b > 2",
        "g != 1",
    ]


def test_computed_times_that_are_equal_stay_tied():
    columns = {"a": np.array([32.3, 22.0, NA]), "b": np.array([30.3, 20.0, 1.0])}
    assert 32.3 - 30.3 != 2
    time = parse_formula("Surv(a - b, ill) ~ g", STUDY).time
    assert time
    np.testing.assert_array_equal(time.values(columns), [2, 2, NA])


def test_a_computed_entry_stays_equal_to_a_time_from_a_column():
    columns = {"a": np.array([1.0]), "b": np.array([1 / 3])}
    formula = parse_formula("Surv(a / 3, b, ill) ~ g", STUDY)
    assert formula.entry
    assert formula.time
    assert formula.entry.values(columns) == formula.time.values(columns)


@pytest.mark.parametrize(
    ("right", "cause"),
    [
        ("__import__('os')", "there is no function __import__"),
        ("a.real", "no such column"),
        ("a[0]", "needs an operator before"),
        ("I(id == 'x')", "identifies people"),
        ("a^2", "inside I"),
        ("a - b", "write I"),
        ("a + (1 | g)", "no mixed models"),
        ("mice(a)", "no multiple imputation"),
        ("I(g + 1)", "not a number"),
        ("I(g == 4)", "no category '4'"),
        ("I(g > 1)", "compare categories with"),
        ("I(1 < a < 3)", "join conditions with &"),
        ("I(g = 1)", "write it as I"),
        ("I(end > 2024-03-01)", "in quotes"),
        ("cut(a, 3, 4, 5, 6)", "write it as cut"),
        ("cut(a, [70, 60])", "rising numbers"),
        ("a + spline(a, knots=[1, 2, 3])", "includes the line"),
        ("a * offset(b)", "can't be used here"),
        ("scale(a)", "center = MEAN, scale = SD"),
        ("poly(a, 2)", r"poly\(a, 2, raw = TRUE\)"),
        ("(poly(a, 2, raw = TRUE) + b)^2", "can't interact with itself"),
        ("ns(a, df = 3)", r"ns\(a, knots"),
        ("ns(a, knots = c(40, 90), Boundary.knots = c(20, 80))", "knots between them"),
        ("a * strata(g)", "can't be used here"),
        ("as.numeric(g)", "has categories, not numbers"),
        ("I(a, label = 'Age')", "set its label in study.toml"),
        ("a * y", "names a column twice"),
        pytest.param("(" * 30 + "a" + ")" * 30, "nested", id="deep"),
        pytest.param("I(" + "a+" * 300 + "a)", "shorten it", id="long"),
        pytest.param("*".join(f"I(a > {n})" for n in range(30)), "200 terms", id="many"),
    ],
)
def test_what_is_no_formula_is_refused_with_a_remedy(right: str, cause: str):
    with pytest.raises(OperatorError, match=cause):
        parse_formula(f"y ~ {right}", STUDY)
