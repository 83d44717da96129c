"""Findings with missing labels: figures of the labelled cells, and none that would be one site's own."""

import numpy as np
import pytest
from sklearn import metrics

from murmur.protocol.errors import OperatorError
from murmur.protocol.evaluation.comparison import ALONE, FEDERATED, Baselines, Comparison
from murmur.protocol.evaluation.pooling import measure
from murmur.protocol.evaluation.predictions import Predictions
from murmur.protocol.evaluation.results import Estimate
from murmur.web.paper.comparison import baselines_section

from .evaluating import evaluate

pytestmark = pytest.mark.slow

SITES = "abcde"
SITE = np.arange(600) % 5
RANDOM = np.random.default_rng(0)
COMPLETE = 1.0 * (RANDOM.random((600, 3)) < 0.4)
LOGITS = RANDOM.normal(size=(2, 600, 3)) + COMPLETE - 0.5
LABELS = np.where(RANDOM.random((600, 3)) < 0.2, np.nan, COMPLETE)
LABELS[SITE == 0, 0] = LABELS[SITE == 1, 1] = np.nan


def sites(labels: np.ndarray, models: int = 1) -> dict[str, list[Predictions]]:
    logits = LOGITS[:models, :, : labels.shape[1]]
    return {
        site: [Predictions.of("findings", outputs[at == SITE], labels[at == SITE]) for outputs in logits]
        for at, site in enumerate(SITES)
    }


def changed(rows: np.ndarray, finding: int, label: float = np.nan) -> np.ndarray:
    labels = LABELS.copy()
    labels[rows, finding] = label
    return labels


def values(estimates: list[Estimate]) -> dict[tuple[str, int | None], float]:
    return {(estimate.name, estimate.of): estimate.value for estimate in estimates}


def by_sklearn(logits: np.ndarray, labels: np.ndarray) -> dict[tuple[str, int | None], float]:
    known = ~np.isnan(labels)
    expected = {
        ("accuracy", None): metrics.accuracy_score(labels[known], logits[known] > 0),
        ("brier", None): metrics.brier_score_loss(labels[known], 1 / (1 + np.exp(-logits[known]))),
    }
    areas = []
    for finding in np.flatnonzero(known.any(0)).tolist():
        truth, scores = labels[known[:, finding], finding], logits[known[:, finding], finding]
        expected["specificity", finding] = metrics.recall_score(truth, scores > 0, pos_label=0)
        expected["precision", finding] = metrics.precision_score(truth, scores > 0)
        if truth.any():
            expected["recall", finding] = metrics.recall_score(truth, scores > 0)
            expected["auc", finding] = metrics.roc_auc_score(truth, scores)
            areas.append(expected["auc", finding])
    return expected | {("auc", None): np.mean(areas)}


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize(
    ("labels", "covers"),
    [(LABELS, None), (changed(SITE >= 0, 0), (2, 3)), (changed(SITE > 0, 0, 0.0), (2, 3))],
    ids=["sites label different findings", "labelled nowhere", "one outcome"],
)
def test_figures_equal_scikit_learns_on_the_labelled_cells(labels: np.ndarray, covers: tuple[int, int] | None):
    first, second = (by_sklearn(logits, labels) for logits in LOGITS)
    in_one_place = measure(*(Predictions.of("findings", logits, labels) for logits in LOGITS))
    for scores in (in_one_place, evaluate(sites(labels, 2)).pooled):
        assert values(scores.metrics) == pytest.approx(first, abs=2e-4)
        assert values(scores.against) == pytest.approx(second, abs=2e-4)
        assert values(scores.differences) == pytest.approx({key: first[key] - second[key] for key in first}, abs=2e-4)
        assert scores.metric("auc").covers == scores.differences[0].covers == covers
        assert [bool(curve) for curve in scores.roc] == [not covers, True, True]
        assert scores.examples == (~np.isnan(labels)).any(1).sum()


def test_one_finding_is_a_binary_output_of_its_labelled_examples():
    known = ~np.isnan(LABELS[:, 0])
    pooled = evaluate(sites(LABELS[:, :1])).pooled  # site a has no label at all
    binary = measure(Predictions.of("binary", LOGITS[0, known, 0], LABELS[known, 0]))
    assert pooled.confusion == metrics.confusion_matrix(LABELS[known, 0], LOGITS[0, known, 0] > 0).tolist()
    assert (pooled.examples, pooled.people, pooled.outcomes) == (binary.examples, binary.people, binary.outcomes)
    for estimate, expected in zip(pooled.metrics, binary.metrics, strict=True):
        assert (estimate.low, estimate.high) == pytest.approx((expected.low, expected.high), abs=2e-4)


@pytest.mark.parametrize("unlabelled", [SITE < 3, np.arange(600) >= 25], ids=["two sites", "few people"])
def test_the_labels_of_a_rarely_labelled_finding_enter_no_sum(unlabelled: np.ndarray):
    sent, sent_without = [], []
    findings = evaluate(sites(changed(unlabelled, 2)), seen=sent)
    assert findings == evaluate(sites(changed(SITE >= 0, 2)), seen=sent_without)
    assert findings.rarely_labelled == [2]
    for number in (0, 2, 3):  # all sums but the one that counts the labels
        for name, value in sent[number]["e"].items():
            assert value.equal(sent_without[number]["e"][name])


def test_a_site_whose_results_are_known_does_not_hide_the_others():
    labels = changed(SITE < 2, 2)
    assert evaluate(sites(labels)).rarely_labelled == []
    assert evaluate(sites(labels), named=["c"]).rarely_labelled == [2]


def test_an_outcome_of_one_site_has_no_curve():
    pooled = evaluate(sites(changed(SITE > 0, 2, 0.0))).pooled
    assert [bool(curve) for curve in pooled.roc] == [True, True, False]
    assert not pooled.metric("recall", 2)


def test_without_a_finding_to_pool_the_evaluation_is_refused():
    own = sites(changed(SITE < 3, 0)[:, :1])
    with pytest.raises(OperatorError, match=r"no finding has enough test labels.*--only-external"):
        evaluate(own)
    assert [*evaluate(own, external=[*SITES], sharing=SITES).by_site] == ["d", "e"]


def test_pooled_sites_are_named_only_all_together():
    assert evaluate(sites(LABELS), sharing="ab", groups=[[*SITES]]).withheld == ["a", "b"]

    findings = evaluate(sites(LABELS), sharing=SITES)
    expected = by_sklearn(LOGITS[0, SITE == 0], LABELS[SITE == 0])
    shared = {key: value for key, value in expected.items() if key[1] is None}
    assert values(findings.by_site["a"].metrics) == pytest.approx(shared, abs=5e-4)
    assert [scores.metric("auc").covers for scores in findings.by_site.values()] == [(2, 3)] * 2 + [None] * 3
    assert not findings.site_means


def test_no_site_is_named_if_one_has_few_labels_of_the_pooled_findings():
    labels = changed(SITE < 4, 2)
    labels[(SITE == 4) & (np.arange(600) > 20), :2] = np.nan
    findings = evaluate(sites(labels), sharing=SITES)
    assert (findings.by_site, findings.withheld) == ({}, [*SITES])


def test_more_than_twenty_findings_have_accuracy_and_brier_score():
    logits, labels = np.tile(LOGITS[0], 7), np.tile(LABELS, 7)
    own = {site: [Predictions.of("findings", logits[at::5], labels[at::5])] for at, site in enumerate(SITES)}
    expected = by_sklearn(LOGITS[0], LABELS)
    assert values(evaluate(own).pooled.metrics) == pytest.approx(
        {key: expected[key] for key in [("accuracy", None), ("brier", None)]}
    )


@pytest.mark.parametrize(("kind", "label"), [("binary", np.nan), ("findings", -1), ("findings", np.inf)])
def test_only_findings_may_lack_a_label_and_only_as_nan(kind: str, label: float):
    with pytest.raises(OperatorError, match="can't be evaluated"):
        Predictions.of(kind, [0.0, 1.0], [1, label])


@pytest.mark.release
def test_baselines_leave_out_a_client_without_labels_and_say_what_the_auc_covers():
    labels = LABELS.copy()
    labels[SITE == 4] = np.nan
    own = sites(labels, 2)
    models = {name: {site: own[site][at] for site in own} for at, name in enumerate((FEDERATED, ALONE))}
    baselines = Baselines.of(models, {}, [])
    assert [*baselines.clients] == [*"abcd"]
    assert baselines.overall.metrics[ALONE]["auc"].value == pytest.approx(
        by_sklearn(LOGITS[1], labels)["auc", None], abs=2e-4
    )

    section = baselines_section(baselines)
    assert section.parts[0].rows[1][-1].endswith("for 2 of 3 findings")
    for words in ("without labels in their test data", "cover only the findings", "assume independent examples"):
        assert words in " ".join(section.notes)
    with pytest.raises(OperatorError, match="no test example has a label"):
        Comparison.of({FEDERATED: own["e"][0]})
