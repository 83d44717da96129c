"""The optional tests of Table 1 equal R's, and need published numbers of independent people."""

import statistics
from pathlib import Path
from typing import Any

import pytest
from scipy import stats

from murmur.protocol.errors import OperatorError
from murmur.protocol.study_results import ColumnSummary, Outdated
from murmur.studies import plan
from murmur.studies.inference.group_tests import group_test, with_tests
from murmur.web.paper.questions import latest, question_of
from murmur.web.paper.report import methods
from murmur.web.paper.sections import section

from .federation import Federation


def numbers(*values: float) -> ColumnSummary:
    return ColumnSummary(known=len(values), mean=statistics.mean(values), deviation=statistics.stdev(values))


def counts(*values: int | None) -> ColumnSummary:
    return ColumnSummary(known=None, counts=dict(zip("abc", values, strict=False)))


A = numbers(1, 2, 4, 7, 9)
B = numbers(3, 8, 9, 14, 15, 21)


@pytest.mark.parametrize(
    ("groups", "name", "p", "small_expected"),
    [  # the p-values are from R's t.test, oneway.test and chisq.test
        ([A, B], "t", 0.0459746785032, False),
        ([A, numbers(2, 2, 2)], "t", 0.158776452092, False),
        ([A, B, numbers(2, 3, 3, 5)], "anova", 0.0496721882448, False),
        ([counts(20, 10, 0), counts(12, 25, 0)], "yates", 0.0109677429136, False),
        ([counts(20, 20), counts(20, 21)], "yates", 1, False),
        ([counts(20, 10, 0), counts(12, 25, 7)], "chi_square", 0.0013239117177, True),
        ([counts(20, 10), counts(12, 25), counts(9, 9)], "chi_square", 0.0201939876864, False),
    ],
)
def test_p_values_equal_those_of_r(groups: list[ColumnSummary], name: str, p: float, small_expected: bool):
    test = group_test(groups)
    assert test and (test.test, test.p, test.small_expected) == (name, pytest.approx(p, rel=1e-9), small_expected)


@pytest.mark.parametrize(
    "groups",
    [
        [A],
        [A, B.model_copy(update={"known": None})],
        [A, ColumnSummary(known=20)],
        [A, ColumnSummary(hidden="too few")],
        [numbers(1, 1), numbers(2, 2)],
        [A, B, numbers(2, 2)],
        [counts(20, 10), counts(None, None)],
        [counts(20, 0), counts(12, 0)],
        [counts(20, 10), counts(0, 0)],
    ],
)
def test_suppressed_or_constant_numbers_give_no_test(groups: list[ColumnSummary]):
    assert group_test(groups) is None


@pytest.mark.release
def test_a_table_has_tests_only_on_request_and_only_for_independent_people(tmp_path: Path):
    dictionary = 'name = "trial"\n[columns]\narm = { categories = ["a", "b"] }\nage = { range = [0, 100] }'
    rows = [{"arm": "ab"[n % 2], "age": 30 + n + 3 * (n % 2)} for n in range(40)]
    study = Federation(tmp_path, dictionary, dict.fromkeys("xyz", rows))
    with pytest.raises(OperatorError, match="name them with --by"):
        plan.statistics(study.study, tests=True)

    plain, tested = (study.run(plan.statistics(study.study, by="arm", tests=tests)) for tests in (False, True))
    ages = [[row["age"] for row in study.everyone if row["arm"] == arm] for arm in "ab"]
    expected: Any = stats.ttest_ind(*ages, equal_var=False)
    table: Any = section(tested).parts[0]
    assert tested.tests["age"].p == pytest.approx(expected.pvalue)
    assert [row[-1] for row in table.rows[:3]] == ["p", f"{expected.pvalue:.3f}", ""]
    assert "Welch's t test: age." in tested.notes and "Welch" in methods([tested])
    assert not plain.tests and "Welch" not in methods([plain])
    assert study.run(plan.analysis_of(study.study, question_of(tested))) == tested
    assert latest([plain, tested]) == [tested]
    assert latest([plain, tested.model_copy(update={"outdated": Outdated(release=2)})]) == [plain]

    visits = with_tests(plain.model_copy(update={"people": 60}))
    assert visits.tests == {"age": None} and "are not independent" in " ".join(visits.notes)
