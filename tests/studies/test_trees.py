"""Boosted trees from summed histograms: the splits are those of all rows in one table."""

import numpy as np
import pytest
import torch

from murmur.studies.bins import NEVER, USUAL_BINS, cells_of, edges_of, round_counts, slots_for
from murmur.studies.tree_tensors import find_best_splits
from murmur.tables.columns import Column

SLOTS = slots_for(USUAL_BINS)
MISSING = SLOTS - 1


def test_the_best_split_is_that_of_every_row_looked_at():
    draw = np.random.default_rng(0)
    bins = draw.integers(0, SLOTS, (400, 3))
    gradient = (draw.normal(size=400) + (bins[:, 1] < 9)) / 4
    sums = torch.zeros(1, 3, SLOTS, 3, dtype=torch.float64)
    for row in range(400):
        for column in range(3):
            sums[0, column, bins[row, column]] += torch.tensor([gradient[row], 0.25, 1])

    def quality(rows: np.ndarray) -> float:
        return gradient[rows].sum() ** 2 / (0.25 * rows.sum() + 1)

    tried = {}
    for column in range(3):
        for cut in range(MISSING - 1):
            for missing_left in (0, 1):
                left = np.where(bins[:, column] == MISSING, missing_left == 1, bins[:, column] <= cut)
                if min(left.sum(), (~left).sum()) >= 20:
                    gain = quality(left) + quality(~left) - quality(np.ones(400, bool))
                    tried[column, cut, missing_left] = gain, -gradient[left].sum() / (0.25 * left.sum() + 1)
    best = max(tried, key=lambda split: tried[split][0])
    found = find_best_splits(sums, 1.0, 20)
    assert (int(found.column), int(found.cut), int(found.left)) == best == (1, 8, best[2])
    assert (float(found.gain), float(found.values[0, 0])) == pytest.approx(tried[best], rel=1e-6)


def test_bins_have_the_same_number_of_rows_and_categories_one_each():
    def edges(column: Column, values: np.ndarray) -> list[float]:
        found = edges_of(column, cells_of(column, values))
        return found[found < NEVER].tolist()

    skewed = Column(type="whole", range=(0, 1024))
    assert edges(skewed, np.arange(64.0).repeat(10)) == [*range(2, 64, 2)]
    assert edges(skewed, np.arange(35.0)) == [10, 20]  # no bin has fewer than ten rows
    assert edges(Column(categories=("a", "b", "c")), np.zeros(3)) == [1, 2]


def test_a_model_has_no_exact_counts():
    assert round_counts(torch.tensor([0.0, 3, 27, 1234])).tolist() == [10, 10, 30, 1200]
