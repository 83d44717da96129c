"""Early stopping: the same rule for runs and simulations."""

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
    target: float | None = None,
) -> str:
    """Return the reason why a run ends now, or an empty string if it continues.

    If it is only a guess that the metric should rise, the reason says "higher" instead of "better".

    Args:
        metric: The name of the metric to watch.
        patience: The number of measurements without improvement that ends the run; 0 never ends it.
        values: The metric's (version, value) pairs, in the order of the versions. Leave out the versions of rounds
            that only measured, which repeat the one before.
        directions: Whether metrics should rise or fall, as far as the recipe says.
        unit: What the reason counts: "rounds" or "tests".
        target: This value or a better one ends the run.
    """
    name, _ = parse_metric(metric)  # without a suffix ":min" or ":max"
    sign = -1 if lower_is_better(metric, directions) else 1

    for version, value in values:
        if target is not None and sign * value >= sign * target:
            return Why.TARGET_REACHED(name=name, target=target, value=value, n=version)

    if not patience or len(values) <= patience:
        return ""

    best = max(values, key=lambda point: (sign * point[1], -point[0]))  # the first one, if several are equal
    if values.index(best) >= len(values) - patience:
        return ""

    if is_guessed(metric, directions):
        reason = Why.NO_HIGHER
    elif unit == "tests":
        reason = Why.NO_BETTER_TEST
    else:
        reason = Why.NO_BETTER_ROUND
    best_version, best_value = best
    # Calling a `Why` fills in its sentence.
    return reason(name=name, patience=patience, value=best_value, n=best_version)
