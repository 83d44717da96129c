"""How well risks predict an outcome with two categories: area under the ROC curve, Brier score and calibration."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from murmur import Sent, Tensors
from murmur.protocol.evaluation import curves
from murmur.protocol.fit_checks import Performance
from murmur.studies.report import NORMAL_REACH

# N = rows

REACH = 10.0  # the cells are equal steps of the log-odds, from -REACH to REACH
MOST = 2.0**26  # rows at a site; a larger bound would leave fewer digits
POOLED = {"totals": Sent((4,), MOST), "cells": Sent((3, 2, curves.CELLS), MOST)}
WITHIN = {"totals": Sent((4,), MOST), "areas": Sent((3,), MOST)}
CALIBRATED = WITHIN | {"tenths": Sent((3, 2, curves.GROUPS), MOST)}


def pooled_sums(risks: Tensor, outcomes: Tensor, shares: Tensor) -> Tensors:
    """A site's part of `POOLED`. All arguments are (N,); for shares, see `SiteData.shares`."""
    cells = curves.cells_of((risks.double().logit(1e-12) / REACH).numpy())
    counts = curves.histogram(cells, outcomes.numpy(), shares.numpy(), risks.numpy())
    return Tensors(totals=_totals(risks.double(), outcomes), cells=torch.from_numpy(counts))


def within_sums(risks: Tensor, outcomes: Tensor) -> Tensors:
    """A site's part of `WITHIN`, for risks that depend on the site: their cells could be told apart in a sum."""
    values, ranks = risks.float().unique(return_inverse=True)  # equal rows may differ in the last bits of a float64
    counts = torch.stack([torch.bincount(ranks[outcomes == one], minlength=len(values)) for one in (0, 1)]).double()
    weight = float(counts.sum(1).prod()) / max(1, len(risks))  # van Elteren's
    auc, variance = curves.area(counts.numpy()) if weight else (0.0, 0.0)
    areas = torch.tensor([weight, weight * auc, weight**2 * variance], dtype=torch.float64)
    return Tensors(totals=_totals(risks, outcomes), areas=areas)


def calibrated_sums(risks: Tensor, outcomes: Tensor, shares: Tensor) -> Tensors:
    """A site's part of `CALIBRATED`. Each group gets a tenth of its rows by rising risk, so none shows a single site.

    Rows with equal risks are spread evenly over the tenths that they span.
    """
    values, ranks = risks.float().unique(return_inverse=True)
    places = ranks + len(values) * outcomes.long()
    sums = (torch.ones_like(risks), shares, risks)
    lines = torch.stack([torch.bincount(places, one, 2 * len(values)) for one in sums]).reshape(6, len(values))
    running = np.pad(lines.cumsum(1), ((0, 0), (1, 0)))
    ends = np.linspace(0, len(risks), curves.GROUPS + 1)
    tenths = np.diff([np.interp(ends, running[0] + running[1], line) for line in running])
    return within_sums(risks, outcomes) | Tensors(tenths=torch.from_numpy(tenths).reshape(3, 2, -1))


def performance(total: Tensors, limit: int) -> Performance:
    """From the sum of any kind, with both outcomes. Within sites, the area is a weighted mean of theirs."""
    rows, events, expected, squares = total["totals"].tolist()
    if "cells" in total:
        cells = total["cells"].numpy()
        (auc, variance) = curves.area(cells[0])
        groups = curves.calibration(cells, limit)
        unequal = abs(np.diff(cells[2] / cells[0].clip(1), axis=0)) > 1e-8  # equal risks are ties in the exact area too
        error = float((cells[0].prod(0) * unequal).sum() / (2 * cells[0].sum(1).prod()))
    else:
        weight, auc, variance = total["areas"].tolist()
        auc = auc / weight
        variance = variance / weight**2
        error = 0.0
        groups = curves.calibration(total["tenths"].numpy(), limit) if "tenths" in total else []
    reach = NORMAL_REACH * variance**0.5
    return Performance(
        auc=auc,
        auc_low=max(0.0, auc - reach),
        auc_high=min(1.0, auc + reach),
        auc_error=error,
        brier=squares / rows,
        observed_to_expected=events / expected,
        calibration=groups,
    )


def _totals(risks: Tensor, outcomes: Tensor) -> Tensor:
    return torch.stack([torch.ones_like(risks), outcomes, risks, (outcomes - risks).square()]).sum(1)
