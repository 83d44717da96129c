"""Tests that the groups of a Table 1 differ in a column. They use published numbers only, so they reveal nothing more.

The tests are those that R's `t.test`, `oneway.test` and `chisq.test` make by default.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np

from murmur.protocol.study_results.summary import ColumnSummary, GroupTest, Summary

# G = groups, C = categories

SMALL_EXPECTED_COUNT = 5  # below this, the chi² distribution may fit badly


def with_tests(table: Summary) -> Summary:
    """Return the table with a test for each column. If people have several rows, all tests are None."""
    tests = {
        name: None if table.people else group_test([group.columns[name] for group in table.groups])
        for name in table.columns
    }
    return table.model_copy(update={"tests": tests})


def group_test(groups: Sequence[ColumnSummary]) -> GroupTest | None:
    """Test a column for differences between groups whose rows are independent people.

    Returns:
        The test, or None if a number that it needs is suppressed, or if there is nothing to compare.
    """
    if len(groups) < 2 or any(group.hidden for group in groups):
        return None
    return _chi_square_test(groups) if groups[0].counts else _welch_test(groups)


def _chi_square_test(groups: Sequence[ColumnSummary]) -> GroupTest | None:
    """Return Pearson's test, with Yates' correction for two groups and two categories. Empty categories don't count."""
    from scipy import stats

    if any(None in group.counts.values() for group in groups):
        return None

    counts_GC = np.array([[*group.counts.values()] for group in groups], float)
    counts_GC = counts_GC[:, counts_GC.any(axis=0)]
    if counts_GC.shape[1] < 2 or not counts_GC.any(axis=1).all():
        return None

    result: Any = stats.chi2_contingency(counts_GC)  # SciPy declares no type for it
    return GroupTest(
        test="yates" if result.dof == 1 else "chi_square",
        p=float(result.pvalue),
        small_expected=bool(result.expected_freq.min() < SMALL_EXPECTED_COUNT),
    )


def _welch_test(groups: Sequence[ColumnSummary]) -> GroupTest | None:
    """Return Welch's t test for two groups, and his one-way analysis of variance for more.

    Source: Welch 1951, "On the Comparison of Several Mean Values: An Alternative Approach".
    """
    from scipy import stats

    if any(group.mean is None or group.deviation is None or (group.known or 0) < 2 for group in groups):
        return None

    size_G = np.array([group.known for group in groups], float)
    mean_G = np.array([group.mean for group in groups], float)
    deviation_G = np.array([group.deviation for group in groups], float)
    variance_of_mean_G = deviation_G**2 / size_G
    group_count = len(groups)

    if group_count == 2 and variance_of_mean_G.any():
        first, second = zip(mean_G, deviation_G, size_G, strict=True)
        _, p = stats.ttest_ind_from_stats(*first, *second, equal_var=False)
        return GroupTest(test="t", p=float(p))
    if not variance_of_mean_G.all():
        return None

    weight_G = 1 / variance_of_mean_G
    share_G = weight_G / weight_G.sum()
    mean_square = weight_G @ (mean_G - share_G @ mean_G) ** 2 / (group_count - 1)
    correction = ((1 - share_G) ** 2 / (size_G - 1)).sum() / (group_count**2 - 1)
    f = mean_square / (1 + 2 * (group_count - 2) * correction)
    return GroupTest(test="anova", p=float(stats.f.sf(f, group_count - 1, 1 / (3 * correction))))
