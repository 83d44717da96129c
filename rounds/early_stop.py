"""Early stopping: the same rule for runs and simulations."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from murmur.protocol.metrics import Direction, is_guessed, lower_is_better, parse_metric
from murmur.protocol.reasons import Why


def why_stop(
    metric: str,
    patience: int,
    values: Sequence[tuple[int, float]],
    directions: Mapping[str, Direction] | None = None,
    *,
    unit: str = "rounds",
) -> str:
    """Why a run ends now; empty if it continues.

    patience: number of measurements without improvement that ends the run; 0: never. values: (version, value) of the
    metric, in the order of the versions. directions: of the recipe.
    """
    if not patience or len(values) <= patience:
        return ""
    sign = -1 if lower_is_better(metric, directions) else 1
    best = max(values, key=lambda point: (sign * point[1], -point[0]))  # the first one, if several are equal
    if values.index(best) >= len(values) - patience:
        return ""
    code = Why.NO_BETTER_TEST if unit == "tests" else Why.NO_BETTER_ROUND
    if is_guessed(metric, directions):
        code = Why.NO_HIGHER
    return code(name=parse_metric(metric)[0], patience=patience, value=best[1], n=best[0])
