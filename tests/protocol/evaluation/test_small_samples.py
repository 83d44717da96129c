"""The interval of a difference in errors holds for as few people as a comparison allows."""

import numpy as np
from scipy import stats

from murmur.protocol.evaluation.intervals import difference_interval


def test_a_difference_of_errors_has_the_interval_of_a_paired_t_test() -> None:
    differences = np.random.default_rng(0).normal(0.3, 1, 10)
    ends = difference_interval("mae", differences.mean(), stats.sem(differences) ** 2, people=10, classes=1)
    np.testing.assert_allclose(ends, stats.ttest_1samp(differences, 0).confidence_interval())
