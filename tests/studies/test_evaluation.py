"""Sums over sites give the figures of the pooled rows, and show neither small groups nor silent sites."""

from dataclasses import replace

import numpy as np
import pytest
from sklearn.metrics import mean_absolute_error, r2_score, roc_auc_score, root_mean_squared_error

from murmur.privacy.subtraction import revealed_by_evaluation
from murmur.protocol.errors import OperatorError
from murmur.protocol.evaluation.pooling import measure
from murmur.protocol.evaluation.predictions import Predictions
from murmur.protocol.evaluation.question import Question
from murmur.protocol.evaluation.results import Findings

from .evaluating import evaluate

pytestmark = pytest.mark.slow

RANDOM = np.random.default_rng(0)
LABELS, NOISE = RANDOM.integers(3, size=480), RANDOM.normal(size=(2, 480, 3))
ILL, SCORES = LABELS > 0, NOISE + np.eye(3)[LABELS]
MODELS = {
    "binary": (-SCORES[..., 0], ILL),
    "classes": (SCORES, LABELS),
    "regression": (1e6 * (LABELS + NOISE[..., 0]), 1e6 * LABELS),
    "segmentation": (SCORES.reshape(2, 120, 4, 3).transpose(0, 1, 3, 2), LABELS.reshape(120, 4)),
    "tokens": (NOISE[..., 0] ** 2 * (1 + 400 * LABELS), 1 + 400 * LABELS),
}


def sites(kind: str = "binary", models: int = 1) -> dict[str, list[Predictions]]:
    outputs, targets = MODELS[kind]
    return {
        s: [Predictions.of(kind, o[at::4], targets[at::4]) for o in outputs[:models]] for at, s in enumerate("abcd")
    }


def binary(**rows: tuple[list[float], list[int]]) -> dict[str, list[Predictions]]:
    return {site: [Predictions.of("binary", *own)] for site, own in rows.items()}


@pytest.mark.matrix(at_most=2)
@pytest.mark.parametrize("kind", MODELS)
def test_the_figures_are_those_of_the_pooled_rows(kind: str):
    outputs, targets = MODELS[kind]
    pooled, exact = evaluate(sites(kind, 2)).pooled, measure(*(Predictions.of(kind, o, targets) for o in outputs))
    assert (pooled.examples, pooled.confusion, pooled.outcomes) == (exact.examples, exact.confusion, exact.outcomes)
    for part in ("metrics", "against", "differences"):
        for one, other in zip(getattr(pooled, part), getattr(exact, part), strict=True):
            assert (one.name, one.of, one.value) == (other.name, other.of, pytest.approx(other.value, rel=1e-6))
            assert one.high - one.low == pytest.approx(other.high - other.low, rel=0.02)


def test_a_regression_has_scikit_learns_metrics():
    (predicted, _), actual = MODELS["regression"]
    expected = [metric(actual, predicted) for metric in (root_mean_squared_error, mean_absolute_error, r2_score)]
    assert [one.value for one in evaluate(sites("regression")).pooled.metrics] == pytest.approx(expected, rel=1e-6)


@pytest.mark.parametrize(("knowing", "expected"), [("abcd", "all"), ("abd", "some"), ("d", "none")])
def test_the_result_says_where_people_are_known(knowing: str, expected: str):
    own = sites("regression")
    own |= {site: [replace(own[site][0], people_known="all")] for site in knowing}
    findings = evaluate(own, external=["d"], sharing="d")
    assert (findings.pooled.people_known, findings.by_site["d"].people_known) == (expected, "all")


def test_the_mean_over_sites_is_weighted_by_their_examples():
    own = [roc_auc_score(ILL[at::4], -SCORES[0, at::4, 0]) for at in range(4)]
    findings = evaluate(sites(), sharing="abcd")
    assert findings.site_means == {"auc": pytest.approx(np.mean(own), abs=2e-4)}
    assert [one.metrics[0].value for one in findings.by_site.values()] == pytest.approx(own, abs=5e-4)


def test_an_external_site_adds_only_what_it_shares():
    seen, inside = [], {site: own for site, own in sites().items() if site != "d"}
    findings = evaluate(sites(), external=["d"], sharing="d", seen=seen)
    assert findings.pooled == evaluate(inside).pooled and [*findings.by_site] == ["d"]
    used = {name.removeprefix("fraction/") for sent in seen for name, value in sent["d"].items() if value.any()}
    assert used == {"tasks", "limits", "named"}
    alone = evaluate({"d": sites()["d"]}, external=["d"], sharing="d")
    assert alone == Findings(by_site=findings.by_site, min_people=5)


@pytest.mark.parametrize(
    ("sharing", "earlier", "named"),
    [
        ("", "", ""),
        ("a", "", "a"),
        ("ab", "", ""),
        ("abc", "", ""),
        ("b", "a", ""),
        ("ab", "a", "a"),
        ("bcd", "a", "bcd"),
    ],
)
def test_silent_sites_are_none_or_at_least_three(sharing: str, earlier: str, named: str):
    findings = evaluate(sites(), sharing=sharing, named=[*earlier], groups=[[*"abcd"]] * len(earlier))
    assert ([*findings.by_site], findings.withheld) == ([*named], sorted({*sharing} - {*named}))


def test_an_external_site_is_named_although_pooled_ones_are_withheld():
    findings = evaluate(sites(), external=["d"], sharing="abd", groups=[[*"abc"], [*"abcd"]])
    assert ([*findings.by_site], findings.withheld) == (["d"], ["a", "b"])


def test_earlier_means_count_too():
    question = Question(model="a" * 64, sites=[*"abcd"], groups=[[*"abc"]])
    assert revealed_by_evaluation(question) == ["d"] and revealed_by_evaluation(question, "d") == []
    assert not evaluate({"a": sites()["a"]}, external=["a"], sharing="a", groups=[[*"abc"]]).by_site


def test_a_site_with_few_healthy_people_shares_no_area_and_the_mean_does_not_reveal_it():
    few = binary(d=([-1, 2, 0.5] + [1.0] * 30, [0] * 3 + [1] * 30))
    findings = evaluate(sites() | few, sharing="abcd")
    assert [one.name for one in findings.by_site["d"].metrics] == ["accuracy", "brier"] and not findings.site_means


def test_a_small_cell_is_hidden_with_all_that_would_reveal_it():
    own = ([-2.0] * 20 + [1.0] * 5 + [2.0] * 20 + [-1.0], [0] * 25 + [1] * 21)
    findings = evaluate(binary(a=own, b=own, c=own))
    assert findings.hidden and findings.pooled.confusion == [[None, None], [None, None]]
    assert [one.name for one in findings.pooled.metrics] == ["auc", "accuracy", "brier"]  # 18 errors of both kinds


def test_no_small_cell_follows_from_the_rest_of_the_matrix_and_the_runs_accuracy():
    def shown(*table: list[int]) -> list[list[int | None]]:
        actual, chosen = np.repeat(np.array([*np.ndindex(len(table), len(table))]), np.ravel(table), 0).T
        logits = np.eye(len(table))[chosen]
        own = {site: [Predictions.of("classes", logits[at::3], actual[at::3])] for at, site in enumerate("abc")}
        return evaluate(own).pooled.confusion

    assert shown([0, 8, 1], [0, 14, 6], [0, 2, 14]) == [[None] * 3] * 3  # else 28 right would give 14, then 2 and 1
    assert shown([20, 0, 2, 6], [0, 20, 6, 7], [0, 0, 20, 0], [0, 0, 0, 20])[3][3] == 20


def test_curves_show_no_group_below_the_limit():
    pooled = evaluate(sites()).pooled
    steps = np.diff(pooled.roc[0], axis=0) * pooled.outcomes
    assert steps[steps > 0].min() > 4.8
    assert min(min(g.observed, 1 - g.observed) * g.rows for g in pooled.calibration) > 4.99


def test_too_few_people_and_different_tasks_are_refused():
    with pytest.raises(OperatorError, match="fewer than 3 sites have 10 or more people"):
        evaluate({"a": sites()["a"], "b": sites()["b"]} | binary(c=([1.0], [1])))
    with pytest.raises(OperatorError, match="different kinds of predictions"):
        evaluate(sites() | {"d": sites("regression")["d"]})
