"""How well risks predict an outcome with two categories: AUC, Brier score, calibration and average precision.

Sites send one of three kinds of sums, and `performance` reads any of them:

    POOLED       a histogram of the risks, if all sites use the same model
    WITHIN       each site's own weighted area, if the risks depend on the site
    CALIBRATED   the same, and the calibration in tenths of each site
"""

import numpy as np
import torch
from torch import Tensor

from murmur import Sent, Tensors
from murmur.protocol.evaluation import curves, operating_points
from murmur.protocol.evaluation.curves import EXAMPLES, PEOPLE, RISK_SUM, Array
from murmur.protocol.fit_checks import Performance
from murmur.studies.design import Design
from murmur.studies.report import NORMAL_CRITICAL_VALUE

# N = rows, V = distinct risks

REACH = 10.0  # the cells are equal steps of the log-odds, from -REACH to REACH
MOST = 2.0**26  # rows at a site; a larger bound would leave fewer digits
_ROUNDING = 1e-6  # of a masked sum of shares of people

_TOTALS = Sent((4,), MOST)  # rows, events, expected events, squared errors
_AREAS = Sent((3,), MOST)  # weight, weight * area, weight² * variance of the area
POOLED = {"totals": _TOTALS, "cells": Sent(curves.HISTOGRAM_SHAPE, MOST)}
WITHIN = {"totals": _TOTALS, "areas": _AREAS}
CALIBRATED = WITHIN | {"tenths": Sent((3, 2, curves.GROUPS), MOST)}  # a histogram whose cells are tenths


def pooled_sums(risks: Tensor, outcomes: Tensor, shares: Tensor) -> Tensors:
    """Return a site's part of `POOLED`, from each row's risk, outcome (0 or 1) and share of its person."""
    log_odds = risks.double().logit(1e-12)
    cells = curves.cells_of((log_odds / REACH).numpy())
    histogram = curves.histogram(cells, outcomes.numpy(), shares.numpy(), risks.numpy())
    return Tensors(totals=_totals(risks.double(), outcomes), cells=torch.from_numpy(histogram))


def within_sums(risks: Tensor, outcomes: Tensor) -> Tensors:
    """Return a site's part of `WITHIN`, from each row's risk and outcome (0 or 1).

    This is for risks that depend on the site, whose histograms could be told apart in a sum. A site's area has the
    weight events * non-events / rows.

    Source: van Elteren 1960, "On the combination of independent two sample tests of Wilcoxon".
    """
    risk_count, ranks_N = _rank_risks(risks)
    by_outcome = [torch.bincount(ranks_N[outcomes == outcome], minlength=risk_count) for outcome in (0, 1)]
    counts_2V = torch.stack(by_outcome).double()

    weight = float(counts_2V.sum(1).prod()) / max(1, len(risks))
    auc, variance = curves.area(counts_2V.numpy()) if weight else (0.0, 0.0)
    areas = torch.tensor([weight, weight * auc, weight**2 * variance], dtype=torch.float64)
    return Tensors(totals=_totals(risks, outcomes), areas=areas)


def calibrated_sums(risks: Tensor, outcomes: Tensor, shares: Tensor) -> Tensors:
    """Return a site's part of `CALIBRATED`, from each row's risk, outcome (0 or 1) and share of its person.

    Each calibration group gets a tenth of the site's rows by rising risk, so no group shows a single site. Rows with
    equal risks are spread evenly over the tenths that they span.
    """
    # Six lines by distinct risk: the rows, people and summed risks, each without and with the event.
    risk_count, ranks_N = _rank_risks(risks)
    slots_N = ranks_N + risk_count * outcomes.long()
    row_weights = (torch.ones_like(risks), shares, risks)
    sums = [torch.bincount(slots_N, weights, 2 * risk_count) for weights in row_weights]
    lines_6V = torch.stack(sums).reshape(6, risk_count)

    # Interpolate each line's running sum at the ends of the tenths.
    running = np.pad(lines_6V.cumsum(1), ((0, 0), (1, 0)))
    running_rows = running[0] + running[1]
    tenth_ends = np.linspace(0, len(risks), curves.GROUPS + 1)
    tenths = np.diff([np.interp(tenth_ends, running_rows, line) for line in running])
    return within_sums(risks, outcomes) | Tensors(tenths=torch.from_numpy(tenths).reshape(3, 2, -1))


def performance(total: Tensors, limit: int) -> Performance:
    """Compute a model's performance from the sums of all sites, which must include both outcomes.

    Args:
        total: The sum of `POOLED`, `WITHIN` or `CALIBRATED`. With the last two, the area is the weighted mean of the
            sites' own areas.
        limit: The fewest people with each outcome in a calibration group.
    """
    rows, events, expected_events, squared_errors = total["totals"].tolist()
    if "cells" in total:
        histogram = total["cells"].numpy()
        # The histogram has the rows (`EXAMPLES`), people and summed risks, each by outcome and cell of risk.
        auc, variance = curves.area(histogram[EXAMPLES])
        calibration = curves.calibration(histogram, limit)
        auc_error = _rounding_error(histogram)
        edges = curves.sigmoid(REACH * curves.edge_positions())
        precision_recall = operating_points.precision_recall(histogram, edges, limit)
    else:
        weight, weighted_auc, weighted_variance = total["areas"].tolist()
        auc = weighted_auc / weight
        variance = weighted_variance / weight**2
        calibration = curves.calibration(total["tenths"].numpy(), limit) if "tenths" in total else []
        auc_error = 0.0
        precision_recall = None

    margin = NORMAL_CRITICAL_VALUE * variance**0.5
    return Performance(
        auc=auc,
        auc_low=max(0.0, auc - margin),
        auc_high=min(1.0, auc + margin),
        auc_error=auc_error,
        brier=squared_errors / rows,
        observed_to_expected=events / expected_events,
        calibration=calibration,
        precision_recall=precision_recall,
    )


def reveals_small_cell(histogram: Tensor, design: Design, limit: int) -> bool:
    """Return whether a regression's performance could give the events at each risk, and one such count is small.

    Each coefficient, each calibration group, the AUC and the Brier score is an equation for these counts. A model with
    only a few categorical terms has no more different risks than equations.
    """
    has_numbers = not all(term.categorical for term in design.terms)
    if has_numbers and _rounding_error(histogram.numpy()):
        return False  # a weak predictor has many different risks in a few cells

    people_2V = histogram[PEOPLE][:, histogram[EXAMPLES].sum(0) > 0.5]
    equation_count = len(design.terms) + curves.GROUPS + 2
    is_small = (people_2V > _ROUNDING) & (people_2V < limit - _ROUNDING)
    return people_2V.shape[1] <= equation_count and bool(is_small.any())


def _rounding_error(histogram: Array) -> float:
    """Return how far the area can be off because an event and a non-event in the same cell count as a tie."""
    counts = histogram[EXAMPLES]
    mean_risks = histogram[RISK_SUM] / counts.clip(1)
    risks_differ = abs(np.diff(mean_risks, axis=0)) > 1e-8  # equal risks are ties in the exact area too
    false_ties = (counts.prod(0) * risks_differ).sum()
    return float(false_ties / (2 * counts.sum(1).prod()))


def _rank_risks(risks: Tensor) -> tuple[int, Tensor]:
    """Return the number of distinct risks, and each row's rank among them."""
    distinct, ranks = risks.float().unique(return_inverse=True)  # equal rows may differ in the last bits of a float64
    return len(distinct), ranks


def _totals(risks: Tensor, outcomes: Tensor) -> Tensor:
    squared_errors = (outcomes - risks).square()
    return torch.stack([torch.ones_like(risks), outcomes, risks, squared_errors]).sum(1)
