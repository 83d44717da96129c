"""Comparison of runs: common charts, different settings, and the cost of reaching a value."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from markupsafe import Markup

from murmur.protocol.messages import OF_TRAINING
from murmur.protocol.metrics import lower_is_better, parse_metric, stated_directions
from murmur.protocol.views import RoundView, RunDetail, VersionView

from .. import svg
from ..charts.plot import plot
from ..text import labels
from ..text.language import _, many
from .differences import differences_between
from .run_labels import run_labels

MAIN_CHART_HEIGHT = 300  # pixels
CHART_HEIGHT = 190
Axis = Literal["version", "seconds", "bytes"]
AXES: dict[Axis, str] = {"version": "versions", "seconds": "seconds", "bytes": "bytes"}


@dataclass(frozen=True, kw_only=True, slots=True)
class VersionPoint:
    """One metric of a version, and the run's cost up to that version.

    Attributes:
        seconds: The time since the run began.
        bytes: The traffic in both directions.
        clients: The clients that measured the value; empty if they are unknown.
        examples: The number of examples that it was measured on.
    """

    version: int
    value: float
    seconds: float
    bytes: int
    clients: frozenset[str] = frozenset()
    examples: float = 0


@dataclass(frozen=True, kw_only=True, slots=True)
class Compared:
    """A run with its label, its points by metric, and its total cost."""

    detail: RunDetail
    label: str
    points: dict[str, list[VersionPoint]]
    seconds: float
    bytes: int

    @property
    def epsilon(self) -> float | None:
        return self.detail.run.privacy.value if self.detail.run.privacy else None


@dataclass(frozen=True, kw_only=True, slots=True)
class Cost:
    """What a run needed to reach the value that all runs reached.

    Attributes:
        best: The run's own best value; NaN if it lacks the metric.
        first: Its first version that reached the common value; None if it lacks the metric.
    """

    run: Compared
    best: float
    first: VersionPoint | None


def prepare_runs(
    details: Sequence[RunDetail],
    versions: Sequence[Sequence[VersionView]],
    rounds: Sequence[Iterable[RoundView]] | None = None,
) -> list[Compared]:
    """Prepare runs for a comparison.

    Args:
        details: The runs with their metrics.
        versions: The versions of each run.
        rounds: All rounds of each run. They are needed if `details` contains only some.
    """
    rounds = [detail.rounds for detail in details] if rounds is None else rounds
    labels_by_run = run_labels([detail.run for detail in details])
    return [
        _prepare_run(detail, run_versions, run_rounds, labels_by_run[detail.run.id])
        for detail, run_versions, run_rounds in zip(details, versions, rounds, strict=True)
    ]


def _prepare_run(
    detail: RunDetail, versions: Sequence[VersionView], rounds: Iterable[RoundView], label: str
) -> Compared:
    """Pair each finite value of a run's metrics with the time and traffic that the run had needed for its version.

    Round n sends version n - 1 to its clients, which measure it, and creates version n. In a simulated world, time and
    traffic are the simulated ones.
    """
    model_bytes = {version.n: version.bytes for version in versions}
    bytes_by_version = {0: 0}
    seconds_by_version = {0: 0.0}
    clients_by_round: dict[int, frozenset[str]] = {}
    total_bytes = 0
    for round in rounds:
        if round.closed_at is None:
            continue

        if round.world:
            total_bytes += round.world.down_bytes + round.world.up_bytes
            seconds_by_version[round.n] = round.world.ends_s
        else:
            download_bytes = model_bytes.get(round.n - 1, 0)
            total_bytes += sum(download_bytes + assignment.bytes for assignment in round.assignments)
            seconds_by_version[round.n] = (round.closed_at - detail.run.created_at).total_seconds()
        bytes_by_version[round.n] = total_bytes
        clients_by_round[round.n] = frozenset(
            assignment.client for assignment in round.assignments if assignment.state == "counted"
        )

    points: dict[str, list[VersionPoint]] = {}
    for metric in sorted(detail.metrics, key=lambda metric: metric.version):
        if metric.version in seconds_by_version and math.isfinite(metric.value):
            # Metrics of training, such as its loss, come from the round that created the version.
            measuring_round = metric.version if metric.name in OF_TRAINING else metric.version + 1
            point = VersionPoint(
                version=metric.version,
                value=metric.value,
                seconds=seconds_by_version[metric.version],
                bytes=bytes_by_version[metric.version],
                clients=clients_by_round.get(measuring_round, frozenset()),
                examples=0 if detail.run.is_script else metric.count,
            )
            points.setdefault(metric.name, []).append(point)

    return Compared(
        detail=detail,
        label=label,
        points=points,
        seconds=max(seconds_by_version.values(), default=0.0),
        bytes=max(bytes_by_version.values()),
    )


def metric_names(runs: Sequence[Compared]) -> list[str]:
    """Return the names of the metrics that at least one of the runs has, accuracy and loss first."""
    metrics = dict.fromkeys(name for run in runs for name in run.points)
    return sorted(metrics, key=lambda name: {"accuracy": 0, "loss": 1}.get(name, 2))


def chart(
    runs: Sequence[Compared], name: str, by: Axis, ink_by_run: Mapping[str, str], *, log: bool, is_main: bool = False
) -> Markup:
    """Draw one metric as a line for each run.

    Args:
        runs: The runs to compare.
        name: The name of the metric.
        by: The quantity on the x axis.
        ink_by_run: The colour of each run, by its id.
        log: Whether the y axis is logarithmic.
        is_main: Whether it is the page's large chart.
    """
    unit_size, unit = _choose_unit(runs, by)
    x_label = _("version") if by == "version" else ""

    all_series: list[svg.Series] = []
    for run in runs:
        best = run.detail.run.trained_best(name)
        best_x = None
        points: list[svg.Point] = []
        for point in run.points.get(name, ()):
            note = _(
                "{run}, version {n}: {value} after {size}, {span}",
                run=run.label,
                n=point.version,
                value=labels.number(point.value),
                size=labels.size(point.bytes),
                span=labels.format_duration(point.seconds),
            )
            points.append(svg.Point(x=_x_value(point, by) / unit_size, y=point.value, note=note))
            if best and point.version == best.version:
                best_x = points[-1].x
        all_series.append(svg.Series(name=run.label, points=points, ink=ink_by_run[run.detail.run.id], best=best_x))

    x_values = [point.x for series in all_series for point in series.points]
    x_range = (min(x_values, default=0.0), max(x_values, default=1.0))
    label = _("{metric} of {runs} over {axis}", metric=name, runs=many(len(runs), "run"), axis=_(AXES[by]))
    height = MAIN_CHART_HEIGHT if is_main else CHART_HEIGHT
    return plot(all_series, label=label, x_range=x_range, x_label=x_label, x_unit=unit, height=height, log=log)


def _choose_unit(runs: Sequence[Compared], by: Axis) -> tuple[float, str]:
    """Return the size and symbol of the x axis's unit. For bytes, it is the largest unit that fits three times."""
    if by == "seconds":
        return 1.0, _("s")
    if by != "bytes":
        return 1.0, ""

    max_bytes = max((run.bytes for run in runs), default=0)
    return labels.size_unit(max_bytes / 3)


def _x_value(point: VersionPoint, by: Axis) -> float:
    return {"version": float(point.version), "seconds": point.seconds, "bytes": float(point.bytes)}[by]


def costs(runs: Sequence[Compared], metric: str) -> tuple[float, list[Cost]] | None:
    """Find the best value of a metric that all runs with this metric have reached, and what it cost each run.

    Returns:
        That value and a `Cost` for each run, or None if no run has the metric.
    """
    directions = stated_directions(run.detail.run.recipe.directions for run in runs)
    should_fall = lower_is_better(metric, directions)
    best_of = min if should_fall else max
    worst_of = max if should_fall else min
    name, _direction = parse_metric(metric)

    # Version 0 is untrained, so it has reached nothing.
    points_by_run = [[point for point in run.points.get(name, ()) if point.version] for run in runs]
    best_by_run = [best_of((point.value for point in points), default=None) for points in points_by_run]
    known_bests = [best for best in best_by_run if best is not None]
    if not known_bests:
        return None
    target = worst_of(known_bests)

    def reaches_target(point: VersionPoint) -> bool:
        return point.value <= target if should_fall else point.value >= target

    run_costs: list[Cost] = []
    for run, points, best in zip(runs, points_by_run, best_by_run, strict=True):
        first = next((point for point in points if reaches_target(point)), None)
        run_costs.append(Cost(run=run, best=math.nan if best is None else best, first=first))
    return target, run_costs


def left_out(runs: Sequence[Compared], name: str) -> dict[str, list[str]]:
    """Return, by run, the clients that measured a metric in any of the runs, but not for its best or final version.

    Such values are not comparable: a run looks better without a client that has hard data. Runs that draw a cohort in
    each round are not listed, because all their values are samples.
    """
    all_clients: set[str] = set()
    for run in runs:
        for point in run.points.get(name, ()):
            all_clients |= point.clients

    missing_by_run: dict[str, list[str]] = {}
    for run in runs:
        view = run.detail.run
        # A size of 0 means that each round invites all clients that are online.
        if view.recipe.cohort.size:
            continue

        points = [point for point in run.points.get(name, ()) if point.clients]
        missing: set[str] = set()
        for point in points:
            is_best = name in view.best and point.version == view.best[name].version
            if is_best or point is points[-1]:
                missing |= all_clients - point.clients
        if missing:
            missing_by_run[view.id] = sorted(missing)
    return missing_by_run


def differing_settings(runs: Sequence[Compared]) -> list[tuple[str, list[str]]]:
    """Return the settings that differ between the runs, except their names, each with its value in every run."""
    differences = differences_between([run.detail.run for run in runs])
    return [(key, values) for key, values in differences.items() if key != "name"]
