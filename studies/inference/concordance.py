"""Harrell's concordance of a Cox regression, from the pairs of rows at each site.

Source: Harrell et al. 1982, "Evaluating the Yield of Medical Tests".
"""

import numpy as np
import torch
from torch import Tensor

from murmur.studies.design import Array
from murmur.studies.likelihood import Sample

# N = rows, E = events, B = bounds for each event


def pairs(rows: Sample, hazards: Tensor) -> Tensor:
    """Count a site's concordant pairs and its comparable pairs.

    A comparable pair is an event and a row that is at risk then and outlives it. A row that is censored at the time of
    the event outlives it, as in lifelines. The pair is concordant if the event has the higher hazard, and counts half
    if the hazards are equal.

    Args:
        rows: The site's complete rows, in which `y` is 1 for an event.
        hazards: (N,) the relative hazard of each row.

    Returns:
        (2,): the concordant pairs, and all comparable pairs.
    """
    ranks_N = _dense_ranks(hazards.log().round(decimals=10))  # rounded, because equal rows may differ in the last bit
    entry_N, time_N = _dense_ranks(torch.stack(rows.periods_at_risk()))
    is_event = rows.y.numpy() > 0

    # Doubled times break ties: events are at even times, and censorings and entries just after them.
    event_times_E = 2 * time_N[is_event]
    exit_times_N = 2 * time_N + ~is_event
    entry_times_N = 2 * entry_N + 1

    # Below these three bounds are the ranks of lower hazards, of lower or equal ones, and of all.
    event_ranks_E = ranks_N[is_event]
    bounds_BE = np.stack([event_ranks_E, event_ranks_E + 1, np.full(is_event.sum(), len(ranks_N))])

    exit_later = _count_later_pairs(exit_times_N, ranks_N, event_times_E, bounds_BE)
    enter_later = _count_later_pairs(entry_times_N, ranks_N, event_times_E, bounds_BE)
    lower, lower_or_equal, comparable = exit_later - enter_later
    return torch.tensor([(lower + lower_or_equal) / 2, comparable], dtype=torch.float64)


def _dense_ranks(values: Tensor) -> Array:
    """Return each value's index among the sorted distinct values."""
    return values.unique(return_inverse=True)[1].numpy()


def _count_later_pairs(times_N: Array, ranks_N: Array, event_times_E: Array, bounds_BE: Array) -> Array:
    """Count, for each of B bounds, the pairs of an event and a row with a later time and a rank below the bound.

    This takes one sort for each bit of the ranks, instead of comparing all pairs. The ranks below a bound fall into
    one block for each set bit of the bound: those for which `rank >> bit` equals `(bound >> bit) - 1`. When the rows
    are sorted by block and then by time, two binary searches count the later rows of a block.
    """
    counts_B = np.zeros(len(bounds_BE))
    block_width = 4 * len(times_N) + 2  # more than any time
    for bit in range(len(ranks_N).bit_length()):
        keys_N = np.sort((ranks_N >> bit) * block_width + times_N)
        block_start_BE = ((bounds_BE >> bit) - 1) * block_width
        first_later_BE = keys_N.searchsorted(block_start_BE + event_times_E + 1)
        block_end_BE = keys_N.searchsorted(block_start_BE + block_width)
        has_bit_BE = (bounds_BE >> bit) & 1
        counts_B += ((block_end_BE - first_later_BE) * has_bit_BE).sum(1)
    return counts_B
