"""What a metric is: a sum and a count, so that adding clients is exact, and the direction in which it improves."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Literal

from .errors import OperatorError

Totals = dict[str, tuple[float, float]]  # metric -> (sum, count)
Direction = Literal["min", "max"]
Sites = tuple[str, ...]  # that measured a version, sorted; empty if they are unknown or too many
VALIDATION = "validation."  # before the name of a metric that is measured on validation data instead of test data
MOST_SITES = 100  # among more, one site hardly matters, and no two rounds have the same
_FEWEST_SITES = 3  # behind a difference of two counts

# Words in the name of a metric that improves when it falls, as in val_loss, logloss or test-mae, but not neg_loss.
_LOWER = re.compile(r".*(loss|losses|error|errors)|mse|rmse|mae|mape|nll|entropy|perplexity|ppl|brier|wer|cer")
# Words of a metric that is known to improve when it rises.
_HIGHER = re.compile(r"acc|accuracy|auc|auroc|f1|dice|iou|precision|recall|sensitivity|specificity|r2")


def add_metrics(totals: Totals, more: Mapping[str, tuple[float, float]]) -> None:
    """Add the metrics of a client or group. A metric that only some report is the mean of these."""
    for name, (total, count) in more.items():
        before = totals.get(name, (0.0, 0.0))
        totals[name] = (before[0] + total, before[1] + count)


def parse_metric(metric: str) -> tuple[str, Direction | None]:
    """The name and the stated direction of "name", "name:min" or "name:max". Raises OperatorError for other text."""
    name, colon, direction = metric.partition(":")
    if name and not colon:
        return name, None
    if name and direction in ("min", "max"):
        return name, direction
    raise OperatorError(f"{metric!r} is not a metric: use name, name:min or name:max")


def lower_is_better(metric: str, directions: Mapping[str, Direction] | None = None) -> bool:
    """Whether a metric improves when it falls.

    Its suffix ":min" or ":max" decides, otherwise its entry in a recipe's `directions`, otherwise its name.
    """
    name, direction = parse_metric(metric) if metric.endswith((":min", ":max")) else (metric, None)
    if direction := direction or _stated(name, directions or {}):
        return direction == "min"
    words = _words(name)
    return any(map(_LOWER.fullmatch, words)) and "neg" not in words


def is_guessed(metric: str, directions: Mapping[str, Direction] | None = None) -> bool:
    """Whether a metric counts as rising only because neither its direction nor its name says otherwise."""
    name, direction = parse_metric(metric)
    known = any(_LOWER.fullmatch(word) or _HIGHER.fullmatch(word) for word in _words(name))
    return not (direction or _stated(name, directions or {}) or known)


def on_validation(metrics: Iterable[str]) -> tuple[str, ...]:
    """The task's names of the metrics that are measured on validation data."""
    return tuple(name.removeprefix(VALIDATION) for name in metrics if name.startswith(VALIDATION))


def selecting_metric(metrics: Iterable[str], stop_metric: str) -> str:
    """The validation metric that selects a run's best version: that of early stopping, or the first; empty without."""
    names = on_validation(metrics)
    wanted = stop_metric.removeprefix(VALIDATION)
    return VALIDATION + (wanted if wanted in names else names[0]) if names else ""


def stated_directions(of_runs: Iterable[Mapping[str, Direction]]) -> Mapping[str, Direction]:
    """The directions for comparing several runs: for each metric, that of the first run that states one."""
    return {name: direction for stated in reversed([*of_runs]) for name, direction in stated.items()}


def listed_sites(clients: Collection[str]) -> Sites:
    """The clients of a round as the sites of its metrics."""
    return tuple(sorted(clients)) if len(clients) <= MOST_SITES else ()


def may_show_counts(sites: Sites, shown: Collection[Sites], *, first: bool) -> bool:
    """Whether a masked round's numbers of examples, minus those already shown for its task, reveal no site's own.

    Only a run's first metrics may add a group of sites: the counts of many groups can be solved for each site.
    """
    return not sites or sites in shown or (first and all(len({*sites} ^ {*other}) >= _FEWEST_SITES for other in shown))


def usual_sites(sites: Mapping[int, Sites], cohort_size: int) -> Sites:
    """The sites whose versions compete for the best: those that measured most trained versions, then the most sites.

    sites: by version. Empty if all versions compete, because their sites are unknown or random samples.
    """
    if not all(sites.values()) or 0 < cohort_size < len({site for group in sites.values() for site in group}):
        return ()
    trained = Counter(group for version, group in sites.items() if version)
    newest_first = (sites[version] for version in sorted(sites, reverse=True))
    return max(newest_first, key=lambda group: (trained[group], len(group)), default=())


def like_newest(
    values: Sequence[tuple[int, float]], sites: Mapping[int, Sites], cohort_size: int
) -> Sequence[tuple[int, float]]:
    """The (version, value) pairs that can be compared with the last one, because the same sites measured them."""
    if not values or not usual_sites(sites, cohort_size):
        return values
    return [pair for pair in values if sites[pair[0]] == sites[values[-1][0]]]


def _stated(name: str, directions: Mapping[str, Direction]) -> Direction | None:
    return directions.get(name) or directions.get(name.removeprefix(VALIDATION))


def _words(name: str) -> set[str]:
    return set(re.split(r"[_.-]", name.lower()))
