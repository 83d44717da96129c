"""How well a version works for each client, from their own reports, and which client has the largest weight.

Only for plain runs: with secure aggregation, data of individual clients is unknown.
A client is shown only if its policy allows it.
"""

import math
from dataclasses import dataclass

from markupsafe import Markup

from murmur.protocol.metrics import lower_is_better
from murmur.protocol.views import RunDetail

from ..text import labels
from ..text.language import _, many

DOMINANT_SHARE = 0.5  # share of the total weight at which one site is said to dominate the version

# The dot plot, in pixels
WIDTH = 320
HEIGHT = 44
MARGIN = 8


@dataclass(frozen=True, kw_only=True, slots=True)
class Fairness:
    """One metric of the clients for the newest evaluated version.

    Attributes:
        strip: A dot plot of the clients' values.
        worst: The client with the worst value, and that value.
        best: The client with the best value, and that value.
        largest: The client with the largest weight, and its share of the total; None if all weights are equal.
        hidden: The number of clients without a value.
    """

    metric: str
    version: int
    strip: Markup
    worst: tuple[str, float]
    best: tuple[str, float]
    largest: tuple[str, float] | None
    hidden: int

    @property
    def gap(self) -> float:
        return abs(self.best[1] - self.worst[1])

    @property
    def one_is_half(self) -> bool:
        """Whether one client has at least half of the total weight."""
        return self.largest is not None and self.largest[1] >= DOMINANT_SHARE


def fairness(detail: RunDetail) -> Fairness | None:
    """Compare the clients that allow it by one metric, from their reports in the newest committed round.

    The metric is the accuracy if all of them report it, and otherwise the first such metric of the recipe.

    Returns:
        None if there is no such metric, or fewer than two clients have a finite value.
    """
    comparable = [report for report in detail.reports if report.compare and report.metrics]
    candidates = ("accuracy", *detail.run.recipe.metrics)
    common_metrics = [name for name in candidates if all(name in report.metrics for report in comparable)]
    if not common_metrics:
        return None

    metric = common_metrics[0]
    scores = [(report.client, report.metrics[metric]) for report in comparable if math.isfinite(report.metrics[metric])]
    if len(scores) < 2:
        return None

    scores.sort(key=lambda score: score[1])
    if lower_is_better(metric, detail.run.recipe.directions):
        best, worst = scores[0], scores[-1]
    else:
        best, worst = scores[-1], scores[0]

    weights = {report.client: report.weight for report in detail.reports}
    heaviest = max(weights, key=lambda client: (weights[client], client))
    weights_are_equal = len(set(weights.values())) == 1
    return Fairness(
        metric=metric,
        version=detail.reports[0].version,
        strip=_draw_dot_plot(metric, scores),
        worst=worst,
        best=best,
        hidden=len(detail.reports) - len(scores),
        largest=None if weights_are_equal else (heaviest, weights[heaviest] / sum(weights.values())),
    )


def _draw_dot_plot(metric: str, scores: list[tuple[str, float]]) -> Markup:
    """Draw every client as a dot on one axis, with its name as a tooltip.

    `scores` has each client's name and value, from the lowest value to the highest. If all values are equal, the dots
    are in the middle and the axis has no labels.
    """
    low = scores[0][1]
    span = scores[-1][1] - low

    dot = Markup('<circle class="dot" cx="{}" cy="14" r="5"><title>{}: {}</title></circle>')
    dots: list[Markup] = []
    for client, value in scores:
        x = MARGIN + (value - low) / span * (WIDTH - 2 * MARGIN) if span else WIDTH / 2
        dots.append(dot.format(round(x, 1), client, labels.number(value)))

    low_text = labels.number(low)
    high_text = labels.number(low + span)
    tick = Markup('<text class="tick" x="{}" y="38" text-anchor="{}">{}</text>')
    ticks = tick.format(0, "start", low_text) + tick.format(WIDTH, "end", high_text)

    label = _(
        "{metric} of {clients}, from {low} to {high}",
        metric=metric,
        clients=many(len(scores), "site"),
        low=low_text,
        high=high_text,
    )
    return Markup(
        '<svg class="dots" role="img" aria-label="{}" viewBox="0 0 {} {}" font-size="10">'
        '<line class="rule" x1="0" x2="{}" y1="14" y2="14"/>{}{}</svg>'
    ).format(label, WIDTH, HEIGHT, WIDTH, Markup("").join(dots), ticks if span else "")
