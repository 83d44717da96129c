"""Average precision and alert thresholds: they equal a plain count, and show no single person."""

from datetime import UTC, datetime
from typing import Any

import numpy as np
import pytest
import torch

from murmur.protocol.evaluation.curves import Array, sigmoid
from murmur.protocol.evaluation.predictions import Predictions
from murmur.protocol.evaluation.results import Evaluation
from murmur.protocol.fit_checks import OperatingPoint, PrecisionRecall
from murmur.studies.inference.performance import performance, pooled_sums
from murmur.web.paper.evaluation import evaluation_section

from .evaluating import evaluate

pytestmark = pytest.mark.slow

LIMIT = 5


def examples(count: int, seed: int = 0) -> tuple[Array, Array]:
    """Log-odds, and outcomes that follow them. About 2 % are events."""
    draw = np.random.default_rng(seed)
    log_odds = draw.normal(-5.5, 2, count)
    return log_odds, draw.random(count) < sigmoid(log_odds)


def of_study(risks: Array, outcomes: Array, visits: int = 1) -> PrecisionRecall:
    shares = torch.full((len(risks),), 1 / visits)
    sums = pooled_sums(torch.from_numpy(risks), torch.from_numpy(outcomes).double(), shares)
    figures = performance(sums, LIMIT).precision_recall
    assert figures
    return figures


def evaluated(outcomes: Array, *models: Array, **question: Any) -> Evaluation:
    sites = {
        site: [Predictions.of("binary", log_odds[start::3], outcomes[start::3]) for log_odds in models]
        for start, site in enumerate("abc")
    }
    return Evaluation(
        **dict(evaluate(sites, **question)),
        **question,
        model="a" * 64,
        against="b" * 64 if len(models) > 1 else "",
        against_name="old",
        run="run",
        state="finished",
        created_at=datetime.now(UTC),
    )


def plain_average_precision(risks: Array, outcomes: Array) -> float:
    return float(np.mean([outcomes[risks >= risk].mean() for risk in risks[outcomes]]))


def assert_equals_plain_count(point: OperatingPoint, risks: Array, outcomes: Array) -> None:
    """The shares are exactly those of the counts below the threshold and in all, rounded to steps of `LIMIT`."""

    def steps(mask: Array) -> int:
        return round(mask.sum() / LIMIT)

    is_below = risks < point.threshold
    found = steps(outcomes) - steps(outcomes & is_below)
    false_alerts = steps(~outcomes) - steps(~outcomes & is_below)
    assert point.recall == pytest.approx(found / steps(outcomes))
    assert point.precision == pytest.approx(found / (found + false_alerts))
    assert point.specificity == pytest.approx(1 - false_alerts / steps(~outcomes))
    assert point.alert_rate == pytest.approx((~is_below).mean(), abs=2 * LIMIT / len(risks))


@pytest.mark.parametrize("decimals", [0, 9])  # whole log-odds have many ties, as the risks of trees do
def test_a_study_s_figures_equal_a_plain_count(decimals: int):
    log_odds, outcomes = examples(30_000)
    risks = sigmoid(log_odds.round(decimals))
    figures = of_study(risks, outcomes)
    assert figures.average_precision == pytest.approx(plain_average_precision(risks, outcomes), abs=0.002)
    assert figures.event_share == pytest.approx(outcomes.mean(), rel=0.005)
    assert len(figures.points) >= 2
    for point in figures.points:
        assert point.alert_rate <= point.target.value
        assert_equals_plain_count(point, risks, outcomes)


@pytest.mark.parametrize("scale", [1, 0.001])  # the cells also resolve predictions that are all near 0.5
def test_an_evaluation_finds_the_requested_thresholds(scale: float):
    log_odds, outcomes = examples(9_000)
    risks = sigmoid(scale * log_odds)
    evaluation = evaluated(outcomes, scale * log_odds, alert_rates=(0.02,), specificities=(0.9,))
    (figures,) = evaluation.precision_recall
    by_rate, by_specificity = figures.points
    assert 0.019 < by_rate.alert_rate <= 0.02 and 0.9 <= by_specificity.specificity < 0.901
    assert figures.average_precision == pytest.approx(plain_average_precision(risks, outcomes), abs=0.002)
    for point in figures.points:
        assert_equals_plain_count(point, risks, outcomes)


def test_close_thresholds_do_not_show_one_person_s_outcome():
    """Two neighbours in rank swap their outcomes. Exact counts at a threshold between them would always show that."""
    log_odds = np.linspace(3, -3, 200)
    outcomes = np.arange(200) % 2 == 0
    swapped = outcomes.copy()
    swapped[[18, 19]] = swapped[[19, 18]]

    rates = tuple(np.arange(10, 30) / 200)  # each allows one more alert
    first, second = (
        evaluated(labels, log_odds, alert_rates=rates).precision_recall[0] for labels in (outcomes, swapped)
    )
    assert first.points and (first.points, first.curve) == (second.points, second.curve)


@pytest.mark.parametrize("count", range(60, 65))
def test_each_side_of_a_threshold_has_the_minimum_cell_size(count: int):
    log_odds = np.linspace(3, -3, count)
    outcomes = np.arange(count) % 4 == 0
    rates = (0.02, 0.05, 0.1, 0.15, 0.2, 0.3, 0.9, 0.99)
    (figures,) = evaluated(outcomes, log_odds, alert_rates=rates).precision_recall
    alerts = [(sigmoid(log_odds) >= point.threshold).sum() for point in figures.points]
    assert min(alerts) >= LIMIT and max(alerts) <= count - LIMIT


def test_steps_count_people():
    log_odds, outcomes = examples(3_000)
    assert of_study(sigmoid(log_odds).repeat(4), outcomes.repeat(4), visits=4).step == 4 * LIMIT


def test_a_target_without_a_threshold_is_explained_and_more_alerts_help():
    log_odds, outcomes = examples(900)
    assert "Allow more alerts" in evaluation_section(evaluated(outcomes, log_odds, alert_rates=(0.001,))).warnings[0]
    shown = evaluation_section(evaluated(outcomes, log_odds, alert_rates=(0.05,)))
    assert not shown.warnings and "thresholds" in {part.name for part in shown.parts}


def test_events_of_one_site_give_no_thresholds():
    log_odds, _ = examples(900)
    at_first_site = np.arange(900) % 9 == 0
    evaluation = evaluated(at_first_site, log_odds, specificities=(0.9,))
    assert not evaluation.precision_recall
    assert "There are no thresholds" in evaluation_section(evaluation).warnings[-1]


def test_a_reversed_model_gets_a_warning_and_is_compared_by_average_precision():
    log_odds, outcomes = examples(3_000)
    evaluation = evaluated(outcomes, -log_odds, log_odds)
    reversed_model, other = evaluation.precision_recall
    assert reversed_model.average_precision < reversed_model.event_share < other.average_precision

    shown = evaluation_section(evaluation)
    assert "worse than guessing" in shown.warnings[0]
    assert f"The average precision of old is {other.average_precision:.3f}." in shown.notes
