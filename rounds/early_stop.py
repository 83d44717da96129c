"""Early stopping: the same rule for runs and simulations."""

from __future__ import annotations

from collections.abc import Sequence

from murmur.protocol.reasons import Why

FALLING = "loss"  # the metric that improves when it falls


def why_stop(metric: str, patience: int, values: Sequence[tuple[int, float]], *, unit: str = "rounds") -> str:
    """Why a run ends now; empty if it continues.

    patience: number of measurements without improvement that ends the run; 0: never. values: (version, value) of the
    metric, in the order of the versions.
    """
    if not patience or len(values) <= patience:
        return ""
    sign = -1 if metric == FALLING else 1
    best = max(values, key=lambda found: (sign * found[1], -found[0]))  # the first one, if several are equal
    if values.index(best) >= len(values) - patience:
        return ""
    code = Why.NO_BETTER_TEST if unit == "tests" else Why.NO_BETTER_ROUND
    return code(name=metric, patience=patience, value=best[1], n=best[0])
