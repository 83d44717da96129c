"""Average precision, the precision-recall curve and alert thresholds, from a histogram of the predicted risks.

Every point comes from the rounded cumulative counts of the ROC curve. With exact counts, two close thresholds could
differ by one person, and show that person's outcome.
"""

import itertools
import math
from collections.abc import Sequence

import numpy as np

from ..fit_checks import AlertTarget, OperatingPoint, PrecisionRecall
from . import curves
from .curves import EXAMPLES, POINTS, Array

# E = edges of the cells, by rising risk. Counts by outcome have the non-events first.

USUAL_TARGETS = tuple(AlertTarget(measure="alert_rate", value=rate) for rate in (0.001, 0.01, 0.05))

# The fewest steps on either side of a threshold. The outermost step of each outcome can be a single example, so only
# a third step ensures that a side has as many examples as a step.
MIN_STEPS = 3

# A threshold may be this share of a cell below the cell's edge, which saves digits.
EDGE_TOLERANCE = 0.01


def precision_recall(
    histogram: Array, edges_E: Array, limit: int, targets: Sequence[AlertTarget] = USUAL_TARGETS
) -> PrecisionRecall:
    """Return how well alerts for the highest risks find the events.

    Args:
        histogram: A `curves.histogram` with both outcomes.
        edges_E: The risk at which each of its cells starts, and that at which the last one ends.
        limit: The minimum cell size. Counts are rounded to steps of this many people.
        targets: What to find thresholds for.
    """
    counts = histogram[EXAMPLES].round()
    step = curves.examples_per_step(histogram, limit)
    below_2E = curves.cumulative_steps(counts, step)
    above_2E = below_2E[:, -1:] - below_2E

    # The edges that can be thresholds. Risks that are very near 0 or 1 can't be told apart as probabilities.
    has_enough_steps = np.minimum(below_2E.sum(0), above_2E.sum(0)) >= MIN_STEPS
    has_both_outcomes = (below_2E[:, -1] > 0).all()
    usable_E = has_enough_steps & has_both_outcomes & (edges_E > 1e-12) & (edges_E < 1 - 1e-12)

    points: list[OperatingPoint] = []
    unreached: list[AlertTarget] = []
    for target in targets:
        if point := _operating_point(target, above_2E, edges_E, usable_E):
            points.append(point)
        else:
            unreached.append(target)

    return PrecisionRecall(
        average_precision=_three_digits(average_precision(counts)),
        event_share=_three_digits(counts[1].sum() / counts.sum()),
        step=step,
        curve=_curve(above_2E),
        points=points,
        unreached=unreached,
    )


def average_precision(counts: Array) -> float:
    """Return the mean, over the events, of the precision of alerts down to the event's cell. It does not interpolate.

    `counts` are (2, cells) the examples by outcome and rising risk.
    """
    from_cell_up = counts[:, ::-1].cumsum(1)[:, ::-1]
    precisions = from_cell_up[1] / from_cell_up.sum(0).clip(1)
    return float(counts[1] @ precisions / counts[1].sum())


def _operating_point(target: AlertTarget, above_2E: Array, edges_E: Array, usable_E: Array) -> OperatingPoint | None:
    """Return the point with the most alerts that meets the target, or None if no usable edge does."""
    all_non_events, all_events = above_2E[:, 0].clip(1)
    alerts_E = above_2E.sum(0)
    alert_rates_E = alerts_E / (all_non_events + all_events)
    specificities_E = (all_non_events - above_2E[0]) / all_non_events

    is_for_alert_rate = target.measure == "alert_rate"
    meets_target_E = alert_rates_E <= target.value if is_for_alert_rate else specificities_E >= target.value
    candidates = np.flatnonzero(meets_target_E & usable_E)
    if not len(candidates):
        return None

    # All thresholds from the first to the last of these edges give the same rounded counts.
    first = int(candidates[0])
    last = int(candidates[alerts_E[candidates] == alerts_E[first]][-1])
    tolerance = EDGE_TOLERANCE * (edges_E[first] - edges_E[first - 1])
    found_events = above_2E[1, first]
    return OperatingPoint(
        target=target,
        threshold=_shortest_number(edges_E[first] - tolerance, edges_E[last]),
        alert_rate=alert_rates_E[first],
        recall=found_events / all_events,
        precision=found_events / alerts_E[first],
        specificity=specificities_E[first],
    )


def _curve(above_2E: Array) -> list[tuple[float, float]]:
    """Return up to `POINTS` points (recall, precision) by rising recall, each with the fewest alerts for its recall."""
    falling_2E = above_2E[:, ::-1]
    is_shown_E = (falling_2E.sum(0) >= MIN_STEPS) & (falling_2E[1] > 0)
    non_events, events = falling_2E[:, is_shown_E]
    all_events = max(1, above_2E[1, 0])

    # Divide the recall into `POINTS` stretches, and keep the point at which each is first completed.
    _, first_in_stretch = np.unique(events * POINTS // all_events, return_index=True)
    points = np.stack([events / all_events, events / (events + non_events)], 1)
    return [(recall, precision) for recall, precision in points[first_in_stretch].round(4).tolist()]


def _shortest_number(low: float, high: float) -> float:
    """Return a number from `low` to `high` with as few decimals as possible, so that it marks no one's own risk."""
    middle = float(low + high) / 2
    roundings = (round(middle, decimals) for decimals in itertools.count(1))
    return next(rounded for rounded in roundings if low <= rounded <= high)


def _three_digits(share: float) -> float:
    return round(float(share), 2 - math.floor(math.log10(share)))
