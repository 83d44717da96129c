"""Calibration groups are whole tenths, so a calibrated model looks calibrated."""

import numpy as np

from murmur.protocol.evaluation import curves


def test_groups_of_a_rare_outcome_are_whole_tenths_without_large_gaps():
    draw = np.random.default_rng(0)
    misleading = 0
    for _ in range(100):
        risks = np.sort(curves.sigmoid(draw.normal(-3, 1.5, 600)))
        outcomes = draw.random(600) < risks
        groups = curves.calibration(curves.histogram(np.arange(600), outcomes, np.ones(600), risks), limit=5)

        assert sum(group.rows for group in groups) == 600
        assert all(group.rows % 60 == 0 and round(group.rows * group.observed) >= 5 for group in groups)
        misleading += any(group.observed - group.expected > 0.2 for group in groups)
    assert misleading <= 2
