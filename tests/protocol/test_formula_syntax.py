"""What the writer of formulas writes, the parser reads back, and a site's request says the same."""

import json

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from murmur.protocol.errors import OperatorError
from murmur.protocol.formula_syntax import Node, formula_of, quoted, read, split_formula
from murmur.protocol.studies import question_text

AWKWARD = ["cd4+", "a~b", "in", "not", "Inf", "Inf.x", "1", "c", "Surv", "`", "`a`", " a", "a b", "a\nb", "'", "体重"]
NAMES = st.sampled_from(AWKWARD) | st.text(min_size=1, max_size=8) | st.text("ab`+~ (", min_size=1, max_size=4)


def summands(node: Node) -> list[str]:
    if node.kind == "+":
        return [name for part in node.parts for name in summands(part)]
    assert node.kind == "name"
    return [node.value]


@pytest.mark.release
@given(st.lists(NAMES, min_size=3, max_size=6, unique=True), st.booleans())
@example(AWKWARD, False)
@example(AWKWARD, True)
def test_any_column_names_are_read_back(names: list[str], has_time: bool):
    outcome, time, *columns = names
    parts = split_formula(formula_of(outcome, columns, time=time if has_time else None), names)
    assert summands(parts.outcome) == [outcome]
    assert [name for term in parts.terms for name in summands(term)] == columns
    assert (parts.time and parts.time.value) == (time if has_time else None)


@pytest.mark.parametrize(
    ("column", "spelling"), [("age", "age"), ("bp.1", "bp.1"), ("cd4+", "`cd4+`"), ("in", "`in`"), ("a`b", "`a``b`")]
)
def test_a_name_is_quoted_only_if_it_must_be(column: str, spelling: str):
    assert quoted(column) == spelling
    assert read(spelling).value == column


def test_a_plain_sum_needs_no_quotes():
    parts = split_formula("ill (1y) ~ blood pressure + age", ["ill (1y)", "blood pressure", "age"])
    assert [node.value for node in (parts.outcome, *parts.terms)] == ["ill (1y)", "blood pressure", "age"]


def test_a_sum_that_is_too_long_to_parse_is_written_plainly():
    columns = [f"answer to survey question {number}" for number in range(150)]
    parts = split_formula(formula_of("ill", columns), ["ill", *columns])
    assert [term.value for term in parts.terms] == columns


@pytest.mark.parametrize("left", ["Surv(a)", "Surv(a, b, c, d)", "Surv(a, event = b)"])
def test_surv_takes_two_or_three_unnamed_arguments(left: str):
    with pytest.raises(OperatorError, match=r"write Surv\(time, event\)"):
        split_formula(f"{left} ~ x", [])


@pytest.mark.parametrize(
    ("formula", "columns", "request_text"),
    [
        ("Surv(days, died) ~ arm", "days", "with the time Follow-up (days), on arm"),
        ("Surv(days / 365, died) ~ arm", "days", "with the time days / 365, on arm"),
        ("Surv(days(start, end), died) ~ arm", "start end", "with the time days(start, end), on arm"),
        ("Surv(start, `end+`, died) ~ arm", "start end+", "with the time end+, on arm, start"),
        ("Surv(age + years, died) ~ arm + age", "age years", "with the time age + years, on arm, age"),
    ],
)
def test_the_request_of_a_cox_regression_names_its_time(formula: str, columns: str, request_text: str):
    names = ["arm", *columns.split(), "died"]
    dictionary = {"columns": {name: {"label": "Follow-up"} if name == "days" else {} for name in names}}
    options = {"family": "cox", "formula": formula, "dictionary": json.dumps(dictionary)}
    expected = f"Cox regression of died, {request_text}, with the formula {formula}"
    assert question_text("study.regression", options) == expected


@pytest.mark.parametrize(
    ("options", "request_text"),
    [
        ({"family": "logistic", "formula": "ill ~ lab"}, "Logistic regression of ill on lab"),
        ({"family": "logistic", "formula": "ill ~ lab + age"}, "Logistic regression of ill on lab, age"),
        ({"columns": '["lab"]', "by": "ill"}, "Counts, means and quartiles of lab, by ill"),
    ],
)
def test_a_request_lists_the_column_of_a_filter_only_if_it_is_analysed(options: dict[str, str], request_text: str):
    dictionary = json.dumps({"columns": {"lab": {}, "age": {}, "ill": {}}})
    text = question_text("study.table", options | {"where": "age >= 60", "dictionary": dictionary})
    assert text == f"{request_text}, for the rows with age >= 60"
