"""A question that could mean two things is refused, and the remedy in the message works."""

import numpy as np
import pytest

from murmur.protocol.errors import OperatorError
from murmur.studies import plan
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
