"""ROC curves, their area and calibration, from histograms of the predictions for each outcome."""

from __future__ import annotations

from typing import Any

import numpy as np

from ..fit_checks import RiskGroup

# N = examples. Counts are (2, CELLS): the examples of each outcome by rising risk.

Array = np.ndarray[Any, Any]
CELLS = 8192
GROUPS = 10  # of a calibration plot
POINTS = 200  # of a ROC curve at most


def sigmoid(log_odds: Array) -> Array:
    return np.exp(-np.logaddexp(0, -log_odds))


def cells_of(positions: Array) -> Array:
    """The cells of positions from -1 to 1."""
    return ((positions + 1) * CELLS / 2).astype(np.int64).clip(0, CELLS - 1)


def histogram(cells: Array, outcomes: Array, shares: Array, risks: Array) -> Array:
    """(3, 2, CELLS): examples, people and the sum of risks. shares: 1 / the number of examples of each one's person."""
    places = cells + CELLS * outcomes.astype(np.int64)
    sums = [np.bincount(places, weights, 2 * CELLS) for weights in (np.ones(len(cells)), shares, risks)]
    return np.stack(sums).reshape(3, 2, CELLS).astype(np.float64)


def area(counts: Array) -> tuple[float, float]:
    """The area under the ROC curve, with its variance. DeLong 1988, doi:10.2307/2531595."""
    sizes = counts.sum(1, keepdims=True)
    placed = placements(counts)
    auc = counts[1] @ placed[1] / sizes[1, 0]
    return float(auc), float((counts * (placed - auc) ** 2 / (sizes * (sizes - 1).clip(1))).sum())


def tie_error(counts: Array) -> float:
    """How far the area could be from that of the exact predictions."""
    return float(counts[0] @ counts[1] / max(1, 2 * counts.sum(1).prod()))


def placements(counts: Array, limit: int = 1) -> Array:
    """(2, cells): the share of the other outcome that an example in this cell is ranked correctly against.

    limit: they move in steps of this many examples, so they show no smaller group.
    """
    running = _running(counts, limit)
    below = (running[:, 1:] + running[:, :-1]) / 2
    return np.stack([1 - below[1], below[0]])


def roc(counts: Array, limit: int = 1) -> list[tuple[float, float]]:
    """Points (1 - specificity, recall) from (0, 0) to (1, 1). limit: as for `placements`."""
    points = np.unique(1 - _running(counts, limit).T, axis=0)
    points = points[np.unique(np.ceil(points.sum(1) * POINTS / 2), return_index=True)[1]]
    return [*dict.fromkeys([*map(tuple, points.round(4).tolist()), (1.0, 1.0)])]


def calibration(cells: Array, limit: int) -> list[RiskGroup]:
    """From a `histogram`. A group grows until it and the rest have `limit` people with each outcome."""
    running = np.pad(cells.cumsum(2), ((0, 0), (0, 0), (1, 0)))
    ends = [0]
    rows = running[0].sum(0)
    people = running[1]
    while ends[-1] < cells.shape[2]:
        enough = (np.minimum(people - people[:, ends[-1], None], people[:, -1:] - people) >= limit - 1e-3).all(0)
        enough &= (rows > rows[ends[-1]]) & (rows < rows[-1])
        possible = np.flatnonzero(enough & (rows >= rows[-1] * len(ends) / GROUPS - 1e-3))
        ends.append(int(possible[0]) if len(possible) else cells.shape[2])
    sizes, _, risks = np.diff(running[..., ends])
    groups = zip(sizes.sum(0).tolist(), sizes[1].tolist(), risks.sum(0).tolist(), strict=True)
    return [RiskGroup(rows=round(n), expected=expected / n, observed=events / n) for n, events, expected in groups]


def _running(counts: Array, limit: int) -> Array:
    """(2, cells + 1): the share of each outcome below each cell, from counts that are rounded to multiples of limit."""
    running = np.round(np.pad(counts.cumsum(1), ((0, 0), (1, 0))) / limit)
    return running / running[:, -1:].clip(1)
