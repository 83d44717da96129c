"""The bins of risk models have about equally many rows, wherever the values are in a column's range."""

import numpy as np
import pytest

from murmur.studies.bins import cells_of, count_bins, edges_of
from murmur.tables.columns import Column


@pytest.mark.parametrize("highest", [1_000, 50_000, 10_000_000])
def test_skewed_values_fill_most_bins(highest: int):
    column, values = Column(range=(0, highest)), np.random.default_rng(0).lognormal(2, 1, 3200)
    edges = edges_of(column, cells_of(column, values))
    rows = np.bincount(edges.numpy().searchsorted(values, "right"))
    assert count_bins(edges[None]) == [len(rows)]
    assert len(rows) >= 28 and rows.max() <= 200
