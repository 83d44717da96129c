"""ROC curves, their area and calibration, from histograms of the predictions for each outcome."""

import math
from typing import Any

import numpy as np

from ..fit_checks import RiskGroup

# N = examples. `counts` are (2, cells): the examples without and with the event, by rising risk.

Array = np.ndarray[Any, Any]
CELLS = 8192
GROUPS = 10  # of a calibration plot
POINTS = 200  # of a ROC curve at most

# A histogram has three layers, each by outcome and cell.
EXAMPLES, PEOPLE, RISK_SUM = range(3)
HISTOGRAM_SHAPE = (3, 2, CELLS)

COUNT_TOLERANCE = 1e-3  # sums of shares and masked sums are not exact whole numbers


def sigmoid(log_odds: Array) -> Array:
    return np.exp(-np.logaddexp(0, -log_odds))


def cells_of(positions: Array) -> Array:
    """Return the cell of each position from -1 to 1."""
    return ((positions + 1) * CELLS / 2).astype(np.int64).clip(0, CELLS - 1)


def edge_positions() -> Array:
    """Return the (CELLS + 1,) positions from -1 to 1 at which the cells start, and at which the last one ends."""
    return np.linspace(-1, 1, CELLS + 1)


def histogram(cells: Array, outcomes: Array, shares: Array, risks: Array) -> Array:
    """Return the (3, 2, CELLS) examples, people and summed risks, by outcome and cell.

    Args:
        cells: (N,) the cell of each example.
        outcomes: (N,) its outcome, 0 or 1.
        shares: (N,) 1 / the number of examples of its person.
        risks: (N,) its predicted risk.
    """
    slots = cells + CELLS * outcomes.astype(np.int64)
    layer_weights = (np.ones(len(cells)), shares, risks)
    layers = [np.bincount(slots, weights, 2 * CELLS) for weights in layer_weights]
    return np.stack(layers).reshape(HISTOGRAM_SHAPE).astype(np.float64)


def area(counts: Array) -> tuple[float, float]:
    """Return the area under the ROC curve, and its variance.

    The area is the events' mean placement. Its variance is the sum, over both outcomes, of the variance of their mean
    placement. Source: DeLong et al. 1988, doi:10.2307/2531595.
    """
    sizes = counts.sum(1, keepdims=True)
    cell_placements = placements(counts)
    auc = counts[1] @ cell_placements[1] / sizes[1, 0]
    squared_deviations = counts * (cell_placements - auc) ** 2
    variance = (squared_deviations / (sizes * (sizes - 1).clip(1))).sum()
    return float(auc), float(variance)


def tie_error(counts: Array) -> float:
    """Return how far the area could be from that of the exact predictions, because pairs within a cell are ties."""
    tied_pairs = counts[0] @ counts[1]
    all_pairs = counts.sum(1).prod()
    return float(tied_pairs / max(1, 2 * all_pairs))


def placements(counts: Array, limit: int = 1) -> Array:
    """Return, by outcome and cell, the share of the other outcome that an example is ranked correctly against.

    The placements move in steps of `limit` examples, so they show no smaller group.
    """
    below_edges = _cumulative_shares(counts, limit)
    non_events_below, events_below = (below_edges[:, 1:] + below_edges[:, :-1]) / 2  # ties count half
    return np.stack([1 - events_below, non_events_below])


def roc(counts: Array, limit: int = 1) -> list[tuple[float, float]]:
    """Return the points (1 - specificity, recall) from (0, 0) to (1, 1), in steps of `limit` examples."""
    points = np.unique(1 - _cumulative_shares(counts, limit).T, axis=0)

    # Divide the curve into `POINTS` stretches, and keep the first point of each.
    stretches = np.ceil(points.sum(1) * POINTS / 2)
    _, first_in_stretch = np.unique(stretches, return_index=True)
    thinned = [(x, y) for x, y in points[first_in_stretch].round(4).tolist()]
    return [*dict.fromkeys([*thinned, (1.0, 1.0)])]


def calibration(cells: Array, limit: int) -> list[RiskGroup]:
    """Divide a `histogram` into up to `GROUPS` groups by rising risk, and return their expected and observed risks.

    Each group is a tenth of the examples. It takes in further whole tenths until both it and the rest have `limit`
    people with each outcome. A group that ended right at its last needed event would show too high a risk.
    """
    # The axes are the layer (EXAMPLES, PEOPLE, RISK_SUM), the outcome (1 is the event), and the cell, by rising risk.
    cell_count = cells.shape[2]
    running = np.pad(cells.cumsum(2), ((0, 0), (0, 0), (1, 0)))  # entry i sums the cells before cell i
    running_examples = running[EXAMPLES].sum(0)
    running_people = running[PEOPLE]
    all_examples = running_examples[-1]

    tenths = all_examples * np.arange(1, GROUPS) / GROUPS
    ends_a_tenth = np.isin(np.arange(cell_count + 1), np.searchsorted(running_examples, tenths - COUNT_TOLERANCE))

    # Each mask below says, for each possible end of the group, whether it meets one condition.
    edges = [0]
    while edges[-1] < cell_count:
        start = edges[-1]
        people_in_group = running_people - running_people[:, start, None]
        people_in_rest = running_people[:, -1:] - running_people
        enough_people = (np.minimum(people_in_group, people_in_rest) >= limit - COUNT_TOLERANCE).all(0)
        neither_empty = (running_examples > running_examples[start]) & (running_examples < all_examples)

        possible_ends = np.flatnonzero(enough_people & neither_empty & ends_a_tenth)
        edges.append(int(possible_ends[0]) if len(possible_ends) else cell_count)

    by_group = np.diff(running[..., edges])
    sizes = by_group[EXAMPLES].sum(0).tolist()
    events = by_group[EXAMPLES, 1].tolist()
    risk_sums = by_group[RISK_SUM].sum(0).tolist()
    return [
        RiskGroup(rows=round(size), expected=risk_sum / size, observed=event_count / size)
        for size, event_count, risk_sum in zip(sizes, events, risk_sums, strict=True)
    ]


def examples_per_step(histogram: Array, limit: int) -> int:
    """Return the mean number of examples of `limit` people in a `histogram`, rounded up."""
    examples = limit * histogram[EXAMPLES].sum() / max(1, histogram[PEOPLE].sum())
    return max(1, math.ceil(examples - COUNT_TOLERANCE))


def cumulative_steps(counts: Array, limit: int) -> Array:
    """Return the (2, cells + 1) examples of each outcome below each cell, in whole steps of `limit` examples."""
    running = np.pad(counts.cumsum(1), ((0, 0), (1, 0)))
    return np.round(running / limit)


def _cumulative_shares(counts: Array, limit: int) -> Array:
    """Return the (2, cells + 1) share of each outcome below each cell, from counts rounded to multiples of `limit`."""
    steps = cumulative_steps(counts, limit)
    return steps / steps[:, -1:].clip(1)
