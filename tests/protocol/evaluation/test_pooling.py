"""Each figure equals scikit-learn's on the pooled rows, and each interval a bootstrap's."""

from collections.abc import Callable

import numpy as np
import pytest
from scipy.special import expit, softmax
from scipy.stats import rankdata
from sklearn import metrics as sk

from murmur.protocol.errors import OperatorError
from murmur.protocol.evaluation.pooling import measure
from murmur.protocol.evaluation.predictions import Predictions
from murmur.protocol.evaluation.results import Estimate

N = 400
RANDOM = np.random.default_rng(0)
LABELS = RANDOM.random(N) < 0.4
LOGITS = 1.5 * LABELS + RANDOM.normal(size=N) - 1
OTHER = LOGITS + RANDOM.normal(size=N) * 0.7


def auc(labels: np.ndarray, scores: np.ndarray) -> float:
    ill = labels.sum()
    return (rankdata(scores)[labels].sum() - ill * (ill + 1) / 2) / ill / (len(labels) - ill)


def like_a_bootstrap(estimate: Estimate, metric: Callable[[np.ndarray], float], people: int = N) -> None:
    """metric: of the people with these numbers."""
    drawn = [metric(rows) for rows in np.random.default_rng(1).integers(people, size=(400, people))]
    low, high = np.quantile(drawn, [0.025, 0.975])
    assert estimate.value == pytest.approx(metric(np.arange(people)), rel=1e-6, abs=1e-4 * (estimate.name == "auc"))
    assert (estimate.low, estimate.high) == pytest.approx((low, high), abs=0.15 * (high - low))


def test_a_binary_model_has_the_figures_of_scikit_learn():
    scores, chosen = measure(Predictions.of("binary", LOGITS, LABELS)), LOGITS > 0
    assert {one.name: one.value for one in scores.metrics} == pytest.approx(
        {
            "auc": sk.roc_auc_score(LABELS, LOGITS),
            "accuracy": sk.accuracy_score(LABELS, chosen),
            "brier": sk.brier_score_loss(LABELS, expit(LOGITS)),
            "recall": sk.recall_score(LABELS, chosen),
            "specificity": sk.recall_score(~LABELS, ~chosen),
            "precision": sk.precision_score(LABELS, chosen),
        },
        abs=1e-4,
    )
    assert scores.confusion == sk.confusion_matrix(LABELS, chosen).tolist()
    assert scores.outcomes == [N - LABELS.sum(), LABELS.sum()]
    exact = np.stack(sk.roc_curve(LABELS, LOGITS, drop_intermediate=False)[:2], 1)
    assert max(np.abs(exact - point).sum(1).min() for point in scores.roc[0]) < 2e-4
    groups = np.split(np.argsort(LOGITS), np.cumsum([group.rows for group in scores.calibration])[:-1])
    assert len(groups) == 10
    for group, rows in zip(scores.calibration, groups, strict=True):
        assert (group.expected, group.observed) == pytest.approx((expit(LOGITS[rows]).mean(), LABELS[rows].mean()))


@pytest.mark.parametrize("logits", [LOGITS * 1e-4 + 3, LOGITS * 60, LOGITS + 40, LOGITS.round()], ids=range(4))
def test_the_area_is_right_wherever_the_predictions_lie(logits: np.ndarray):
    scores = measure(Predictions.of("binary", logits, LABELS))
    assert scores.metrics[0].value == pytest.approx(sk.roc_auc_score(LABELS, logits), abs=2e-4)


@pytest.mark.slow
def test_intervals_and_paired_differences_are_those_of_a_bootstrap():
    scores = measure(Predictions.of("binary", LOGITS, LABELS), Predictions.of("binary", OTHER, LABELS))
    like_a_bootstrap(scores.metrics[0], lambda r: auc(LABELS[r], LOGITS[r]))
    like_a_bootstrap(scores.metric("brier"), lambda r: ((expit(LOGITS[r]) - LABELS[r]) ** 2).mean())
    like_a_bootstrap(scores.metric("precision"), lambda r: LABELS[r][LOGITS[r] > 0].mean())
    like_a_bootstrap(scores.differences[0], lambda r: auc(LABELS[r], LOGITS[r]) - auc(LABELS[r], OTHER[r]))
    assert [one.verdict for one in scores.differences[:3:2]] == ["better", "better"]  # a higher area, a lower error


@pytest.mark.parametrize(("corrected", "verdict"), [(4, "unclear"), (6, "better")])
def test_a_few_corrected_predictions_show_no_difference(corrected: int, verdict: str):
    """McNemar's exact test has p = 0.125 and 0.031."""
    model, other = (Predictions.of("binary", np.arange(42) - wrong + 0.5, [1] * 42) for wrong in (0, corrected))
    assert measure(model, other).differences[0].verdict == verdict


@pytest.mark.parametrize(
    ("people", "corrected", "low", "verdict"),
    [(5, 5, -0.044, "unclear"), (6, 6, 0.081, "better"), (14, 14, 0.537, "better"), (14, 13, 0.554, "better")],
)
def test_a_model_that_corrects_nearly_everyone_gains_at_most_1(people: int, corrected: int, low: float, verdict: str):
    """If it corrects all, McNemar's exact test has p = 0.063 for five people, and 0.031 for six."""
    logits = (np.arange(people) - wrong + 0.5 for wrong in (0, corrected))
    gain = measure(*(Predictions.of("binary", each, [1] * people) for each in logits)).differences[0]
    assert (gain.low, gain.high) == pytest.approx((low, 1), abs=0.001)
    assert gain.verdict == verdict


def test_ten_correct_alarms_do_not_show_a_better_precision():
    """With a precision of 0.8, one sample in nine has no false alarm among ten."""
    labels = np.arange(500) < 320
    model, other = (Predictions.of("binary", alarms - 0.5 - np.arange(500), labels) for alarms in (10, 400))
    (gain,) = (one for one in measure(model, other).differences if one.name == "precision")
    assert (gain.value, gain.verdict) == (pytest.approx(0.2), "unclear")


def test_models_that_agree_on_everyone_can_differ_in_the_population():
    """A model that is better for 11.6 % of the population agrees on 30 people in 2.5 % of all samples."""
    model, other = (Predictions.of("binary", np.arange(30) - shift, [1] * 30) for shift in (9.5, 9.4))
    gain = measure(model, other).differences[0]
    assert (gain.low, gain.value, gain.high) == pytest.approx((-0.116, 0, 0.116), abs=0.001)


def test_the_interval_of_two_high_aucs_covers_their_difference():
    """DeLong's variance alone covers it in 84 % of these samples."""
    rng = np.random.default_rng(0)
    labels = np.arange(88) < 8
    distances = (2.660, 1.812)  # between the outcomes, for AUCs of 0.97 and 0.90
    covered = 0
    for _ in range(200):
        noises = rng.multivariate_normal([0, 0], [[1, 0.6], [0.6, 1]], len(labels)).T
        logits = (noise + distance * labels for noise, distance in zip(noises, distances, strict=True))
        differences = measure(*(Predictions.of("binary", values, labels) for values in logits)).differences
        (gain,) = (one for one in differences if one.name == "auc")
        covered += gain.low <= 0.07 <= gain.high
    assert covered >= 186


def test_a_clear_gain_in_the_auc_of_ten_classes_is_shown():
    rng = np.random.default_rng(0)
    labels = np.arange(600) % 10
    noise = rng.normal(size=(600, 10))
    models = (Predictions.of("classes", noise + distance * np.eye(10)[labels], labels) for distance in (3.8, 3.0))
    (gain,) = (one for one in measure(*models).differences if (one.name, one.of) == ("auc", None))
    assert gain.value < 0.007 and gain.verdict == "better"


def test_copies_of_a_persons_examples_do_not_narrow_an_interval():
    once = Predictions.of("binary", LOGITS, LABELS)
    alone, copied = measure(once), measure(Predictions.joined([once] * 5, [f"p{n}" for n in range(N)] * 5))
    assert (copied.examples, copied.people) == (5 * N, N)
    for one, other in zip(alone.metrics, copied.metrics, strict=True):
        assert (other.low, other.high) == pytest.approx((one.low, one.high), abs=3e-4)


def test_one_outcome_has_no_area_and_a_perfect_model_has_an_interval():
    assert measure(Predictions.of("binary", [1.0, -1], [1, 1])).metric("auc") is None
    perfect = measure(Predictions.of("binary", [-1.0] * 3 + [1.0] * 30, [0] * 3 + [1] * 30)).metrics[0]
    assert (perfect.value, perfect.low) == pytest.approx((1, 3 / (3 + 1.96**2)), abs=1e-3)


@pytest.mark.slow
def test_several_classes_have_the_figures_of_scikit_learn():
    random = np.random.default_rng(2)
    labels = random.integers(3, size=N)
    logits = random.normal(size=(N, 3)) + 1.5 * np.eye(3)[labels]
    scores, chosen, shares = measure(Predictions.of("classes", logits, labels)), logits.argmax(1), softmax(logits, 1)
    like_a_bootstrap(scores.metrics[0], lambda r: np.mean([auc(labels[r] == c, shares[r, c]) for c in range(3)]))
    assert scores.metrics[0].value == pytest.approx(sk.roc_auc_score(labels, shares, multi_class="ovr"), abs=1e-4)
    assert scores.metric("brier").value == pytest.approx(((shares - np.eye(3)[labels]) ** 2).sum(1).mean())
    assert scores.confusion == sk.confusion_matrix(labels, chosen).tolist()
    for name, metric in (("recall", sk.recall_score), ("precision", sk.precision_score)):
        assert [scores.metric(name, c).value for c in range(3)] == pytest.approx(metric(labels, chosen, average=None))
    assert sum(group.rows * group.observed for group in scores.calibration) == pytest.approx((chosen == labels).sum())


def test_many_classes_have_only_figures_of_the_whole_model():
    scores = measure(Predictions.of("classes", np.eye(30) * 900, np.arange(30).clip(3)))
    assert {one.name: one.value for one in scores.metrics} == pytest.approx({"accuracy": 0.9, "brier": 0.2})


@pytest.mark.parametrize("unit", [1e-6, 1e7])
def test_a_regression_has_the_errors_of_a_bootstrap(unit: float):
    y, guess, worse = unit * (LOGITS + 100), unit * (OTHER + 100), unit * (LABELS + 99.0)
    scores = measure(Predictions.of("regression", guess, y), Predictions.of("regression", worse, y))
    like_a_bootstrap(scores.metric("rmse"), lambda r: ((y - guess)[r] ** 2).mean() ** 0.5)
    like_a_bootstrap(scores.metric("mae"), lambda r: np.abs(y - guess)[r].mean())
    like_a_bootstrap(scores.metric("r2"), lambda r: 1 - ((y - guess)[r] ** 2).mean() / y[r].var())
    like_a_bootstrap(
        scores.differences[0], lambda r: ((y - guess)[r] ** 2).mean() ** 0.5 - ((y - worse)[r] ** 2).mean() ** 0.5
    )
    assert scores.metric("r2").value == pytest.approx(sk.r2_score(y, guess))


def test_the_loss_of_a_language_model_counts_tokens_and_its_interval_people():
    tokens = np.random.default_rng(2).integers(1, 50, (N // 2, 2))
    losses, worse = (tokens * (4 + 0.5 * x[::2, None] + more) for x, more in ((LOGITS, 0), (OTHER, 0.2)))
    models = (Predictions.of("tokens", x.ravel(), tokens.ravel()) for x in (losses, worse))
    scores = measure(*(Predictions.joined([one], np.arange(N) // 2) for one in models))
    like_a_bootstrap(scores.metric("loss"), lambda r: losses[r].sum() / tokens[r].sum(), N // 2)
    like_a_bootstrap(scores.differences[0], lambda r: (losses - worse)[r].sum() / tokens[r].sum(), N // 2)
    assert scores.differences[0].verdict == "better"


def test_dice_is_a_mean_over_cases_whose_slices_count_together():
    random = np.random.default_rng(3)
    masks = random.integers(3, size=(120, 4, 4))
    logits = random.normal(size=(120, 3, 4, 4)) + 2 * np.eye(3)[masks].transpose(0, 3, 1, 2)
    masks[:, 0, 0] = 255
    scores = measure(Predictions.joined([Predictions.of("segmentation", logits, masks)], np.arange(120) // 2))
    cases = zip(masks.reshape(60, -1), logits.argmax(1).reshape(60, -1), strict=True)
    dice = np.array([sk.f1_score(a[a < 3], b[a < 3], labels=[1, 2], average=None) for a, b in cases])
    assert [one.of for one in scores.metrics] == [None, 1, 2]
    like_a_bootstrap(scores.metrics[0], lambda r: dice[r].mean(), 60)
    like_a_bootstrap(scores.metrics[2], lambda r: dice[r, 1].mean(), 60)


@pytest.mark.parametrize(
    ("kind", "output", "target", "problem"),
    [
        ("binary", [np.nan], [1], "NaN"),
        ("binary", [0.3], [0.9], "neither 0 nor 1"),
        ("classes", [[0, 1, 2]], [3], "not the number of a class"),
        ("regression", [[0, 1]], [[0, 1]], "one finite output"),
        ("ranking", [0], [0], "must be binary"),
    ],
)
def test_what_does_not_fit_is_refused(kind: str, output: list, target: list, problem: str):
    with pytest.raises(OperatorError, match=problem):
        Predictions.of(kind, output, target)
