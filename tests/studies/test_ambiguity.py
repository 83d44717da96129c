"""A question that could mean two things is refused, and the remedy in the message works."""

import re

import numpy as np
import pytest

from murmur.protocol.category_names import spell_code
from murmur.protocol.errors import OperatorError
from murmur.studies import plan
from murmur.studies.design import parse_design
from murmur.studies.families import family_named
from murmur.studies.formulas.expressions import parse_variable
from murmur.tables.study import Study

NUMBER = {"range": [1, 100]}
STUDY = Study.model_validate(
    {
        "name": "made",
        "columns": {
            **dict.fromkeys(("age", "y", "days", "log(age)", "age:arm"), NUMBER),
            **{name: {"type": "yes/no"} for name in ("ill", "age>65")},
            "arm": {"categories": ["a", "b"]},
            "sex": {"categories": [0, 1], "labels": {"1": "male"}},
            "male": {"categories": [0, 1]},
            "week": {"type": "whole", "range": [0, 2]},
            "mrs": {"categories": [1, 2, 3, 4], "labels": {"1": "0", "2": "1", "3": "2", "4": "3"}},
            "dose": {"categories": [1, 2, 3], "labels": {"1": "0.5", "2": "1.0", "3": "3"}},
            "twins": {"type": "yes/no", "labels": {"no": "1", "yes": "2"}},
            "relapses": {"categories": [1, 2], "labels": {"1": "0", "2": "1"}},
            "grade": {"categories": [1, 2, 3]},
            "ward": {"categories": ["a", "b", "c"], "labels": {"b": "a", "c": "a"}},
        },
    }
)


@pytest.mark.parametrize(
    ("formula", "message"),
    [
        ("relevel(ill, ref = 'yes') ~ arm", "no effect on the outcome ill"),
        ("y ~ arm + offset(log(days)) + offset(log(days))", "same offset twice"),
        ("y ~ log(age) + arm + 1", "both a column and an expression"),
        ("y ~ age * arm + `age:arm`", "both a column and an interaction"),
    ],
)
def test_a_misleading_formula_is_refused(formula: str, message: str):
    with pytest.raises(OperatorError, match=message):
        plan.regression(STUDY, formula)


def test_curves_and_risk_models_refuse_a_relevelled_outcome_too():
    with pytest.raises(OperatorError, match="no effect on the outcome"):
        plan.survival(STUDY, "Surv(days, relevel(ill, ref = 'yes')) ~ arm")
    with pytest.raises(OperatorError, match="no effect on the outcome"):
        plan.risk_model(STUDY, "trees", "relevel(ill, ref = 'yes') ~ age")


@pytest.mark.parametrize(
    ("formula", "columns"),
    [
        ("y ~ `log(age)` + 1", {"y", "log(age)"}),
        ("y ~ log( age ) + 1", {"y", "age"}),
        ("y ~ age * arm", {"y", "age", "arm"}),
        ("y ~ arm + offset(log(days))", {"y", "arm", "days"}),
    ],
)
def test_the_remedies_for_a_formula_choose_one_meaning(formula: str, columns: set[str]):
    assert set(plan.regression(STUDY, formula).parsed_dictionary.columns) == columns


def test_the_event_chooses_the_category_that_relevel_cannot():
    assert plan.regression(STUDY, "ill ~ arm", event="no").parsed_dictionary.columns["ill"].event == "no"


def test_groups_are_not_taken_from_a_column_that_is_named_like_their_expression():
    with pytest.raises(OperatorError, match="both a column and an expression"):
        plan.statistics(STUDY, by="I(age>65)")
    assert set(plan.statistics(STUDY, by="age > 65", columns=["y"]).parsed_dictionary.columns) == {"y", "age"}
    assert set(plan.statistics(STUDY, by="`age>65`", columns=["y"]).parsed_dictionary.columns) == {"y", "age>65"}


def test_a_label_that_is_also_a_column_needs_quotes():
    rows = {"sex": np.array([0.0, 1.0]), "male": np.array([0.0, 0.0])}
    with pytest.raises(OperatorError, match="both a column and a category of sex"):
        parse_variable("sex == male", STUDY)
    assert parse_variable("sex == 'male'", STUDY).values(rows).tolist() == [0, 1]
    assert parse_variable("male == sex", STUDY).values(rows).tolist() == [1, 0]


def test_a_value_that_is_a_code_and_a_label_is_refused_with_both_readings():
    with pytest.raises(OperatorError) as refusal:
        plan.regression(STUDY, "I(mrs in [0, 1, 2]) ~ arm")
    assert str(refusal.value) == (
        '1 could mean two categories of mrs: as a code, the one labelled "0"; as a label, the one with the code 2. '
        'Write code("1") or label("1")'
    )


@pytest.mark.parametrize("condition", ["mrs == '1'", "2 != mrs", "dose == 1", "twins == 1", "ward == a"])
def test_a_code_that_is_also_a_label_is_refused_in_every_part_of_a_question(condition: str):
    with pytest.raises(OperatorError, match="could mean two categories"):
        plan.regression(STUDY, "y ~ arm", where=condition)
    with pytest.raises(OperatorError, match="could mean two categories"):
        plan.regression(STUDY, "y ~ arm", weights=f"1 + ({condition})")
    with pytest.raises(OperatorError, match="could mean two categories"):
        plan.statistics(STUDY, by=condition)
    with pytest.raises(OperatorError, match="could mean two categories"):
        plan.survival(STUDY, f"Surv(days, {condition}) ~ arm")


@pytest.mark.parametrize(
    ("condition", "expected"),
    [
        ('mrs == code("1")', [1, 0, 0, 0]),
        ('mrs == label("1")', [0, 1, 0, 0]),
        ("label(1) != mrs", [1, 0, 1, 1]),
        ("mrs in [label(0), label(1), label(2)]", [1, 1, 1, 0]),
        ("mrs in [code(1), code(2), code(3)]", [1, 1, 1, 0]),
        ("mrs == 0", [1, 0, 0, 0]),
        ('dose == label("1.0")', [0, 1, 0, 0]),
        ("dose == 3", [0, 0, 1, 1]),
        ('twins == code("yes")', [0, 1, 0, 1]),
        ('twins == label("1")', [1, 0, 1, 0]),
        ('ward == code("b")', [0, 1, 0, 0]),
    ],
)
def test_code_and_label_choose_one_reading(condition: str, expected: list[int]):
    positions = {"mrs": [0, 1, 2, 3], "dose": [0, 1, 2, 2], "twins": [0, 1, 0, 1], "ward": [0, 1, 2, 2]}
    rows = {name: np.array(values, float) for name, values in positions.items()}
    assert parse_variable(condition, STUDY).values(rows).tolist() == expected


@pytest.mark.parametrize(
    ("condition", "message"),
    [
        ("mrs == code(0)", "no code '0'; it has 1, 2, 3, 4"),
        ("mrs == label(4)", "no label '4'; it has 0, 1, 2, 3"),
        ("ward == label(a)", 'or code."b".'),
        ("age == code(1)", "can't be used here"),
    ],
)
def test_code_and_label_must_name_one_category(condition: str, message: str):
    with pytest.raises(OperatorError, match=message):
        parse_variable(condition, STUDY)


@pytest.mark.parametrize(
    ("term", "message"),
    [
        ("cut(age, 3)", r"number of intervals.* cut\(age, \[3\]\)"),
        ("cut(age, breaks = c(3))", "number of intervals"),
        ("is.na(cut(age, 3))", "number of intervals"),
        ("cut(age, [3], FALSE)", "Write right = FALSE"),
        ("relevel(factor(week), ref = 2)", r'ref = code\("1"\) for that, or ref = code\("2"\)'),
        ("relevel(ill, 1)", "which is the category no"),
    ],
)
def test_a_term_that_r_reads_differently_is_refused(term: str, message: str):
    with pytest.raises(OperatorError, match=message):
        plan.regression(STUDY, f"y ~ {term}")
    with pytest.raises(OperatorError, match=message):
        plan.statistics(STUDY, by=term)

    condition = f"is.na({term})"
    with pytest.raises(OperatorError, match=message):
        plan.regression(STUDY, "y ~ arm", where=condition)
    with pytest.raises(OperatorError, match=message):
        plan.regression(STUDY, "y ~ arm", weights=f"1 + {condition}")
    with pytest.raises(OperatorError, match=message):
        plan.statistics(STUDY, where=condition)
    with pytest.raises(OperatorError, match=message):
        plan.survival(STUDY, "Surv(days, ill) ~ arm", where=condition)


@pytest.mark.parametrize(
    ("term", "reference"),
    [
        ("cut(age, [3])", "≤ 3"),
        ("cut(age, [3], right = FALSE)", "< 3"),
        ('relevel(factor(week), ref = code("1"))', "1"),
        ('relevel(factor(week), ref = code("2"))', "2"),
        ('relevel(factor(week), ref = "2")', "2"),
        ("relevel(dose, ref = 3)", "3"),
    ],
)
def test_the_remedies_for_r_syntax_give_the_named_reference(term: str, reference: str):
    assert [*plan.regression(STUDY, f"y ~ {term}").design.references.values()] == [reference]


def test_a_stored_model_keeps_the_meaning_that_it_was_fitted_with():
    design = parse_design("y ~ cut(age, 3) + relevel(factor(week), ref = 2)", STUDY, family_named("linear"))
    assert design.references == {"cut(age, 3)": "≤ 3", "factor(week)": "2"}


def test_an_event_that_is_a_code_and_a_label_is_refused_until_one_is_chosen():
    def event_code(event: str) -> str:
        return plan.survival(STUDY, "Surv(days, relapses) ~ arm", event=event).event

    with pytest.raises(OperatorError, match=r'could mean two categories of relapses.*code\("1"\) or label\("1"\)'):
        event_code("1")
    assert [*map(event_code, ('code("1")', 'label("1")', "0", "2"))] == ["1", "2", "1", "2"]
    # A saved question names its event in this way.
    assert event_code(spell_code("1", STUDY.values["columns"]["relapses"])) == "1"


def test_as_numeric_gives_positions_or_names_each_reading():
    rows = {"mrs": np.array([0.0, 3.0]), "grade": np.array([0.0, 2.0])}
    assert parse_variable("as.numeric(grade)", STUDY).values(rows).tolist() == [1, 3]

    with pytest.raises(OperatorError) as refusal:
        parse_variable("as.numeric(mrs)", STUDY)
    remedies = re.findall(r"write (I\([^.]*\))", str(refusal.value))
    assert [parse_variable(remedy, STUDY).values(rows).tolist() for remedy in remedies] == [[1, 4], [0, 3]]
