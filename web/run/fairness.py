"""How well a version works for each client, from their own reports, and which client has the largest weight.

Only for plain runs: with secure aggregation, data of individual clients is unknown.
A client is shown only if its policy allows it.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from markupsafe import Markup

from murmur.protocol.metrics import lower_is_better
from murmur.protocol.views import RunDetail

from ..text import labels
from ..text.language import _, many

LARGE = 0.5  # share of the total weight at which one site is said to dominate the version
WIDTH = 320
HEIGHT = 44
EDGE = 8


@dataclass(frozen=True, kw_only=True, slots=True)
class Fairness:
    """One metric of the clients for the newest evaluated version.

    worst, best: (client, value). largest: the client with the largest weight, with its share; None if all are equal.
    hidden: number of clients without a value.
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
        return self.largest is not None and self.largest[1] >= LARGE


def fairness(detail: RunDetail) -> Fairness | None:
    """None if there is no data on individual clients, or only one client."""
    shown = [r for r in detail.reports if r.compare and r.metrics]
    known = [n for n in ("accuracy", *detail.run.recipe.metrics) if all(n in r.metrics for r in shown)]
    if not known:
        return None
    metric = known[0]
    values = sorted(
        ((r.client, r.metrics[metric]) for r in shown if math.isfinite(r.metrics[metric])), key=lambda p: p[1]
    )
    if len(values) < 2:
        return None
    low = lower_is_better(metric, detail.run.recipe.directions)
    weights = {r.client: r.weight for r in detail.reports}
    most = max(weights, key=lambda c: (weights[c], c))
    alike = len(set(weights.values())) == 1
    return Fairness(
        metric=metric,
        version=detail.reports[0].version,
        strip=_strip(metric, values),
        worst=values[-1 if low else 0],
        best=values[0 if low else -1],
        hidden=len(detail.reports) - len(values),
        largest=None if alike else (most, weights[most] / sum(weights.values())),
    )


def _strip(metric: str, values: list[tuple[str, float]]) -> Markup:
    """Every client as a dot on one axis, from the lowest to the highest value, with its name as a tooltip."""
    low = values[0][1]
    span = values[-1][1] - values[0][1]
    dots = Markup("").join(
        Markup('<circle class="dot" cx="{}" cy="14" r="5"><title>{}: {}</title></circle>').format(
            round(EDGE + (v - low) / span * (WIDTH - 2 * EDGE) if span else WIDTH / 2, 1), client, labels.number(v)
        )
        for client, v in values
    )
    end = Markup('<text class="tick" x="{}" y="38" text-anchor="{}">{}</text>')
    ends = end.format(0, "start", labels.number(low)) + end.format(WIDTH, "end", labels.number(low + span))
    label = _(
        "{metric} of {clients}, from {low} to {high}",
        metric=metric,
        clients=many(len(values), "client"),
        low=labels.number(low),
        high=labels.number(low + span),
    )
    return Markup(
        '<svg class="dots" role="img" aria-label="{}" viewBox="0 0 {} {}" font-size="10">'
        '<line class="rule" x1="0" x2="{}" y1="14" y2="14"/>{}{}</svg>'
    ).format(label, WIDTH, HEIGHT, WIDTH, dots, ends if span else "")
