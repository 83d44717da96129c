"""What a metric is: a sum and a count, so that adding clients is exact, and the direction in which it improves."""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Literal

from .errors import OperatorError

Totals = dict[str, tuple[float, float]]  # metric -> (sum, count)
Direction = Literal["min", "max"]
Sites = tuple[str, ...]  # the sites that measured a version, sorted; empty if they are unknown or too many
VALIDATION = "validation."  # before the name of a metric that is measured on validation data instead of test data
MAJORITY = "majority_accuracy"  # the metric that is the accuracy of always predicting a site's most common class
LOW_DICE = 0.1  # random weights often reach half of this
CLEARLY_WORSE = 0.04  # of a metric's best value
MAX_LISTED_SITES = 100  # among more, one site hardly matters, and no two rounds have the same sites


# Words in the name of a metric that improves when it falls, as in val_loss, logloss or test-mae, but not neg_loss.
_LOWER = re.compile(r".*(loss|losses|error|errors)|mse|rmse|mae|mape|nll|entropy|perplexity|ppl|brier|wer|cer")
# Words of a metric that is known to improve when it rises.
_HIGHER = re.compile(r"acc|accuracy|auc|auroc|f1|dice|iou|precision|recall|sensitivity|specificity|r2")


def add_metrics(totals: Totals, metrics: Mapping[str, tuple[float, float]]) -> None:
    """Add the metrics of a client or group to `totals`. A metric that only some report is the mean of these."""
    for name, (total, count) in metrics.items():
        earlier_total, earlier_count = totals.get(name, (0.0, 0.0))
        totals[name] = (earlier_total + total, earlier_count + count)


def default_metric(measured: Collection[str], preferred: str = "accuracy") -> str:
    """Return the metric that ranks runs unless the user names one: `preferred`, or else the loss, or else any other."""
    candidates = (preferred, "loss", *sorted(measured))
    return next((name for name in candidates if name in measured), preferred)


def parse_metric(metric: str) -> tuple[str, Direction | None]:
    """Split "name", "name:min" or "name:max" into the name and its direction. Raise OperatorError for other text."""
    name, colon, direction = metric.partition(":")
    if name and not colon:
        return name, None
    if name and direction in ("min", "max"):
        return name, direction
    raise OperatorError(f"{metric!r} is not a metric: use name, name:min or name:max")


def lower_is_better(metric: str, directions: Mapping[str, Direction] | None = None) -> bool:
    """Return whether a metric improves when it falls.

    Its suffix ":min" or ":max" decides, otherwise its entry in a recipe's `directions`, otherwise its name.
    """
    name, direction = parse_metric(metric) if metric.endswith((":min", ":max")) else (metric, None)
    direction = direction or _look_up_direction(name, directions or {})
    if direction:
        return direction == "min"

    words = _words_in(name)
    return any(map(_LOWER.fullmatch, words)) and "neg" not in words


def is_guessed(metric: str, directions: Mapping[str, Direction] | None = None) -> bool:
    """Return whether a metric counts as rising only because neither its direction nor its name says otherwise."""
    name, direction = parse_metric(metric)
    if direction or _look_up_direction(name, directions or {}):
        return False
    return not any(_LOWER.fullmatch(word) or _HIGHER.fullmatch(word) for word in _words_in(name))


def why_target_is_unclear(metric: str, directions: Mapping[str, Direction] | None = None, *, best: bool = False) -> str:
    """Return why a metric can't have a target, or with `best` a best value; "" if it can.

    With a wrong guess of its direction, a run would end at once, or its worst value would count.
    """
    if not is_guessed(metric, directions):
        return ""
    wanted = "a best value" if best else "a target"
    return f'{wanted} needs to know whether {metric} should rise or fall: name it "{metric}:max" or "{metric}:min"'


def is_no_better_than_majority(values: Mapping[str, float]) -> bool:
    """Return whether a version's accuracy is at most that of the most common class. False if one is not measured."""
    if "accuracy" not in values or MAJORITY not in values:
        return False
    margin = 1e-6  # masked sums are rounded
    return values["accuracy"] <= values[MAJORITY] + margin


def finds_almost_nothing(values: Mapping[str, float]) -> bool:
    """Return whether a version's Dice score is close to 0, which is that of predicting only background."""
    return values.get("dice", 1.0) < LOW_DICE


def is_clearly_worse(metric: str, value: float, best: float, directions: Mapping[str, Direction]) -> bool:
    """Return whether a metric of test data has lost more than its usual changes between two rounds."""
    if is_guessed(metric, directions) or "train" in _words_in(metric):
        return False
    lost = value - best if lower_is_better(metric, directions) else best - value
    return lost > CLEARLY_WORSE * abs(best)


def on_validation(metrics: Iterable[str]) -> tuple[str, ...]:
    """Return the task's names of the metrics that are measured on validation data."""
    return tuple(name.removeprefix(VALIDATION) for name in metrics if name.startswith(VALIDATION))


def selecting_metric(metrics: Iterable[str], stop_metric: str) -> str:
    """Return the validation metric that selects a run's best version; empty if the run has none.

    It is the metric of early stopping if that is measured on validation data, and otherwise the first one.
    """
    names = on_validation(metrics)
    if not names:
        return ""
    preferred = stop_metric.removeprefix(VALIDATION)
    return VALIDATION + (preferred if preferred in names else names[0])


def stated_directions(of_runs: Iterable[Mapping[str, Direction]]) -> Mapping[str, Direction]:
    """Return the directions for comparing several runs: for each metric, that of the first run that states one."""
    directions: dict[str, Direction] = {}
    for run_directions in reversed(list(of_runs)):  # earlier runs overwrite later ones
        directions.update(run_directions)
    return directions


def listed_sites(clients: Collection[str]) -> Sites:
    """Return the clients of a round as the sites of its metrics; none if they are too many to list."""
    return tuple(sorted(clients)) if len(clients) <= MAX_LISTED_SITES else ()


def usual_sites(sites: Mapping[int, Sites], cohort_size: int) -> Sites:
    """Return the group of sites whose versions compete for the best, because other sites have other test data.

    It is the group that measured the most trained versions. Ties go to the larger group, then to the newer one.

    Args:
        sites: The sites that measured each version.
        cohort_size: The recipe's clients per round; 0 for all that are online.

    Returns:
        The group. It is empty if all versions compete, because their sites are unknown or random samples.
    """
    if not all(sites.values()):
        return ()
    all_sites = {site for group in sites.values() for site in group}
    if 0 < cohort_size < len(all_sites):  # each round has a random sample of the sites
        return ()

    trained_versions = Counter(group for version, group in sites.items() if version)  # version 0 is untrained
    newest_first = (sites[version] for version in sorted(sites, reverse=True))
    return max(newest_first, key=lambda group: (trained_versions[group], len(group)), default=())


def like_newest(
    values: Sequence[tuple[int, float]], sites: Mapping[int, Sites], cohort_size: int
) -> Sequence[tuple[int, float]]:
    """Return the (version, value) pairs that can be compared with the last one: those that the same sites measured.

    If the sites are unknown or random samples, all pairs are returned. `usual_sites` explains the other arguments.
    """
    if not values or not usual_sites(sites, cohort_size):
        return values
    newest_version, _ = values[-1]
    return [(version, value) for version, value in values if sites[version] == sites[newest_version]]


def _look_up_direction(name: str, directions: Mapping[str, Direction]) -> Direction | None:
    return directions.get(name) or directions.get(name.removeprefix(VALIDATION))


def _words_in(name: str) -> set[str]:
    return set(re.split(r"[_.-]", name.lower()))
