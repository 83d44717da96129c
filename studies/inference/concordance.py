"""Harrell's concordance of a Cox regression, from the pairs of rows at each site."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from murmur.studies.design import Array
from murmur.studies.likelihood import Sample


def pairs(rows: Sample, hazards: Tensor) -> Tensor:
    """(2,): the pairs of an event and a row that outlives it in which the event has the higher hazard, and all pairs.

    Equal hazards count half. A row that is censored at the time of the event outlives it, as in lifelines.
    """
    ranks = hazards.log().round(decimals=10).unique(return_inverse=True)[1].numpy()  # equal rows may differ in a bit
    entry, time = torch.stack([rows.entry, rows.time]).unique(return_inverse=True)[1].numpy()
    events = rows.y.numpy() > 0
    bounds = np.stack([ranks[events], ranks[events] + 1, np.full(events.sum(), len(ranks))])
    ends = 2 * time + ~events
    moments = 2 * time[events]
    lower, not_higher, every = _later(ends, ranks, moments, bounds) - _later(2 * entry + 1, ranks, moments, bounds)
    return torch.tensor([(lower + not_higher) / 2, every], dtype=torch.float64)


def _later(times: Array, ranks: Array, moments: Array, bounds: Array) -> Array:
    """For each line of bounds, the pairs with a time after the moment and a rank below the bound; one sort per bit."""
    counts = np.zeros(len(bounds))
    span = 4 * len(times) + 2
    for bit in range(len(ranks).bit_length()):
        keys = np.sort((ranks >> bit) * span + times)
        start = ((bounds >> bit) - 1) * span
        later = keys.searchsorted(start + span) - keys.searchsorted(start + moments + 1)
        counts += (later * (bounds >> bit & 1)).sum(1)
    return counts
