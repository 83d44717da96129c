"""How well risks predict an outcome with two categories: area under the ROC curve, Brier score and calibration."""

from __future__ import annotations

import torch
from torch import Tensor

from murmur import Sent, Tensors
from murmur.protocol.fit_checks import Performance, RiskGroup
from murmur.studies.report import NORMAL_REACH

# N = rows

CELLS, REACH = 8192, 10.0  # equal cells of the log-odds, from -REACH to REACH
GROUPS = 10  # of a calibration plot
MOST = 2.0**26  # rows at a site; a larger bound would leave fewer digits
POOLED = {"totals": Sent((4,), MOST), "cells": Sent((3, 2, CELLS), MOST)}
WITHIN = {"totals": Sent((4,), MOST), "areas": Sent((3,), MOST)}


def pooled_sums(risks: Tensor, outcomes: Tensor, shares: Tensor) -> Tensors:
    """A site's part of `POOLED`. All arguments are (N,); for shares, see `SiteData.shares`."""
    cells = ((risks.double().logit(1e-12) / REACH + 1) * CELLS / 2).long().clamp(0, CELLS - 1) + CELLS * outcomes.long()
    counts = [torch.bincount(cells, one.double(), 2 * CELLS) for one in (torch.ones_like(risks), shares, risks)]
    return Tensors(totals=_totals(risks.double(), outcomes), cells=torch.stack(counts).reshape(3, 2, CELLS))


def within_sums(risks: Tensor, outcomes: Tensor) -> Tensors:
    """A site's part of `WITHIN`, for risks that depend on the site: their cells could be told apart in a sum."""
    values, ranks = risks.float().unique(return_inverse=True)  # equal rows may differ in the last bits of a float64
    counts = torch.stack([torch.bincount(ranks[outcomes == one], minlength=len(values)) for one in (0, 1)]).double()
    weight = float(counts.sum(1).prod()) / max(1, len(risks))  # van Elteren's
    auc, variance = _area(counts) if weight else (0.0, 0.0)
    areas = torch.tensor([weight, weight * auc, weight**2 * variance], dtype=torch.float64)
    return Tensors(totals=_totals(risks, outcomes), areas=areas)


def performance(total: Tensors, limit: int) -> Performance:
    """From the sum of either kind, with both outcomes. Within sites, the area is a weighted mean of theirs."""
    rows, events, expected, squares = total["totals"].tolist()
    if "cells" in total:
        (auc, variance), groups = _area(total["cells"][0]), _calibration(total["cells"], limit)
    else:
        weight, auc, variance = total["areas"].tolist()
        auc, variance, groups = auc / weight, variance / weight**2, []
    reach = NORMAL_REACH * variance**0.5
    return Performance(
        auc=auc,
        auc_low=max(0.0, auc - reach),
        auc_high=min(1.0, auc + reach),
        brier=squares / rows,
        observed_to_expected=events / expected,
        calibration=groups,
    )


def _totals(risks: Tensor, outcomes: Tensor) -> Tensor:
    return torch.stack([torch.ones_like(risks), outcomes, risks, (outcomes - risks).square()]).sum(1)


def _area(counts: Tensor) -> tuple[float, float]:
    """With its variance, from (2, cells) rows of each outcome by rising risk. DeLong 1988, doi:10.2307/2531595."""
    sizes = counts.sum(1, keepdim=True)
    below = (counts.cumsum(1) - counts / 2) / sizes
    placements = torch.stack([1 - below[1], below[0]])
    auc = counts[1] @ placements[1] / sizes[1]
    return float(auc), float((counts * (placements - auc).square() / (sizes * (sizes - 1).clamp(min=1))).sum())


def _calibration(cells: Tensor, limit: int) -> list[RiskGroup]:
    """A group grows until it and the rest have enough people with each outcome."""
    running, ends = torch.cat([cells.new_zeros(3, 2, 1), cells.cumsum(2)], 2), [0]
    rows, people = running[0].sum(0), running[1]
    while ends[-1] < CELLS:
        enough = (torch.minimum(people - people[:, ends[-1], None], people[:, -1:] - people) >= limit - 1e-3).all(0)
        possible = (enough & (rows >= rows[-1] * len(ends) / GROUPS)).nonzero()
        ends.append(int(possible[0]) if len(possible) else CELLS)
    sizes, _, risks = running[..., ends].diff()
    groups = zip(sizes.sum(0).tolist(), sizes[1].tolist(), risks.sum(0).tolist(), strict=True)
    return [RiskGroup(rows=round(n), expected=expected / n, observed=events / n) for n, events, expected in groups]
