"""A simulated run's results in simulated time: a metric, and the transferred bytes."""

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
    """The figures of a run in a simulated world.

    Attributes:
        seconds: The simulated time since the run began.
        down_bytes: The traffic to the clients.
        up_bytes: The traffic from the clients.
        jain: Jain's fairness index of the clients' contributions; 1 if all contributed equally often.
        never: The number of clients that never contributed.
        metric: The name of the metric in the picture.
        picture: A chart of that metric over simulated time.
    """

    seconds: float
    down_bytes: int
    up_bytes: int
    jain: float
    never: int
    metric: str
    picture: Markup


def world(detail: RunDetail, rounds: Iterable[RoundView]) -> WorldFigures | None:
    """Sum up the time, the traffic and the participation of a run in a simulated world.

    Args:
        detail: The run with its metrics.
        rounds: All rounds of the run; `detail` may have only the newest.

    Returns:
        None if the run has no simulated world, or before its first round.
    """
    updates_by_client = Counter[str]()
    created_s = {0: 0.0}  # by version, the simulated time at which its round ended
    down_bytes = 0
    up_bytes = 0
    for round in rounds:
        if round.world:
            updates_by_client.update(assignment.client for assignment in round.assignments if not assignment.lost)
            created_s[round.n] = round.world.ends_s
            down_bytes += round.world.down_bytes
            up_bytes += round.world.up_bytes
    if len(created_s) == 1 or not detail.run.simulation:
        return None

    # Jain's index is (Σx)² / (n Σx²) over all n clients. Source: Jain, Chiu and Hawe 1984, "A Quantitative Measure of
    # Fairness and Discrimination for Resource Allocation in Shared Computer Systems".
    client_count = detail.run.simulation.clients
    total = updates_by_client.total()
    sum_of_squares = sum(updates * updates for updates in updates_by_client.values())
    jain = total**2 / (client_count * sum_of_squares) if total else 0.0

    main_metrics = summary.main_metrics(point.name for point in detail.metrics)
    metric = main_metrics[0] if main_metrics else ""
    return WorldFigures(
        seconds=created_s[max(created_s)],
        down_bytes=down_bytes,
        up_bytes=up_bytes,
        jain=jain,
        never=client_count - len(updates_by_client),
        metric=metric,
        picture=_draw_chart(detail, metric, created_s),
    )


def _draw_chart(detail: RunDetail, metric: str, created_s: dict[int, float]) -> Markup:
    """Draw a metric over simulated time. `created_s` has the time at which each version was created."""
    end_s = max(created_s.values())
    unit_s, unit = _choose_time_unit(end_s)

    points: list[svg.Point] = []
    for measurement in detail.metrics:
        if measurement.name == metric and measurement.version in created_s:
            time_s = created_s[measurement.version]
            note = _(
                "Version {n}: {value} after {span}",
                n=measurement.version,
                value=labels.number(measurement.value),
                span=labels.format_duration(time_s),
            )
            points.append(svg.Point(x=time_s / unit_s, y=measurement.value, note=note))

    label = _("{metric} by simulated time", metric=labels.metric(metric))
    series = [svg.Series(name=metric, points=points)]
    return svg.line(series, label=label, x_range=(0.0, max(end_s / unit_s, 1e-9)), x_unit=_(unit))


def _choose_time_unit(end_s: float) -> tuple[float, str]:
    """Return the length and symbol of the largest unit that fits five times on an axis, or else of a second."""
    for unit_s, unit in UNITS:
        if end_s >= 5 * unit_s:
            return unit_s, unit
    return UNITS[-1]
