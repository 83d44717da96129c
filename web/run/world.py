"""A simulated run's results in simulated time: a metric, and the transferred bytes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from markupsafe import Markup

from murmur.protocol.views import RoundView, RunDetail

from .. import svg
from ..text import labels
from ..text.language import _
from . import summary

UNITS = ((3600.0, "h"), (60.0, "min"), (1.0, "s"))


@dataclass(frozen=True, kw_only=True, slots=True)
class WorldFigures:
    """Figures of a simulated world.

    seconds: simulated time since the run began. jain: Jain's index of the clients' contributions, 1 if all contributed
    equally.
    never: number of clients that did not contribute.
    """

    seconds: float
    down_bytes: int
    up_bytes: int
    jain: float
    never: int
    metric: str
    picture: Markup


def world(detail: RunDetail, rounds: Iterable[RoundView]) -> WorldFigures | None:
    """The simulated world; None if the run has none, or before its first round. rounds: all rounds of the run."""
    heard = Counter[str]()
    ends_s = {0: 0.0}
    down_bytes = 0
    up_bytes = 0
    for r in rounds:
        if r.world:
            heard.update(a.client for a in r.assignments if not a.lost)
            ends_s[r.n] = r.world.ends_s
            down_bytes = down_bytes + r.world.down_bytes
            up_bytes = up_bytes + r.world.up_bytes
    if len(ends_s) == 1 or not detail.run.simulation:
        return None
    clients = detail.run.simulation.clients
    total = heard.total()
    name = next(iter(summary.main_metrics(m.name for m in detail.metrics)), "")
    return WorldFigures(
        seconds=ends_s[max(ends_s)],
        down_bytes=down_bytes,
        up_bytes=up_bytes,
        jain=total**2 / (clients * sum(n * n for n in heard.values())) if total else 0.0,
        never=clients - len(heard),
        metric=name,
        picture=_chart(detail, name, ends_s),
    )


def _chart(detail: RunDetail, name: str, made_s: dict[int, float]) -> Markup:
    """The metric of every version over simulated time."""
    end_s = max(made_s.values())
    one, unit = next(u for u in UNITS if end_s >= 5 * u[0] or u[0] == 1)
    points = [
        svg.Point(
            x=made_s[m.version] / one,
            y=m.value,
            note=_(
                "Version {n}: {value} after {span}",
                n=m.version,
                value=labels.number(m.value),
                span=labels.took(made_s[m.version]),
            ),
        )
        for m in detail.metrics
        if m.name == name and m.version in made_s
    ]
    label = _("{metric} by simulated time", metric=labels.metric(name))
    series = [svg.Series(name=name, points=points)]
    return svg.line(series, label=label, x_range=(0.0, max(end_s / one, 1e-9)), x_unit=_(unit))
