"""Comparison of runs: common charts, different settings, and the cost of reaching a value."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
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
from . import recipe_form

MOST = 4  # number of runs, limited by the distinguishable colours
Axis = Literal["version", "seconds", "bytes"]
AXES: dict[Axis, str] = {"version": "versions", "seconds": "seconds", "bytes": "bytes"}


@dataclass(frozen=True, kw_only=True, slots=True)
class VersionPoint:
    """A version: its metrics, and the run's cost until then. `bytes` counts both directions.

    clients: who measured it; empty if unknown.
    """

    version: int
    value: float
    seconds: float
    bytes: int
    clients: frozenset[str] = frozenset()
    examples: float = 0


@dataclass(frozen=True, kw_only=True, slots=True)
class Compared:
    """A run with its colour, its points by metric, and its total cost."""

    detail: RunDetail
    ink: str
    points: dict[str, list[VersionPoint]]
    seconds: float
    bytes: int

    @property
    def epsilon(self) -> float | None:
        return self.detail.run.privacy.value if self.detail.run.privacy else None


@dataclass(frozen=True, kw_only=True, slots=True)
class Cost:
    """What a run needed to reach the value that all reached; `first` is the first version with it."""

    run: Compared
    best: float
    first: VersionPoint | None


def compared(
    details: Sequence[RunDetail],
    versions: Sequence[Sequence[VersionView]],
    rounds: Sequence[Iterable[RoundView]] | None = None,
) -> list[Compared]:
    """The runs for the comparison. versions: of each run. rounds: of each run, if `details` contains only some."""
    rounds = [d.rounds for d in details] if rounds is None else rounds
    return [_compared(d, v, r, ink) for d, v, r, ink in zip(details, versions, rounds, svg.INKS, strict=False)]


def _compared(detail: RunDetail, versions: Sequence[VersionView], rounds: Iterable[RoundView], ink: str) -> Compared:
    size = {v.n: v.bytes for v in versions}
    moved = {0: 0}
    taken = {0: 0.0}
    measured_by: dict[int, frozenset[str]] = {}  # a round measures the version before it
    total = 0
    for r in rounds:
        if r.closed_at is None:
            continue
        if r.world:
            total += r.world.down_bytes + r.world.up_bytes
        else:
            total += sum(size.get(r.n - 1, 0) + a.bytes for a in r.assignments)
        measured_by[r.n - 1] = frozenset(a.client for a in r.assignments if a.state == "counted")
        moved[r.n] = total
        taken[r.n] = r.world.ends_s if r.world else (r.closed_at - detail.run.created_at).total_seconds()
    points: dict[str, list[VersionPoint]] = {}
    for m in sorted(detail.metrics, key=lambda m: m.version):
        if m.version in taken and math.isfinite(m.value):
            made = VersionPoint(
                version=m.version,
                value=m.value,
                seconds=taken[m.version],
                bytes=moved[m.version],
                clients=measured_by.get(m.version - (m.name in OF_TRAINING), frozenset()),
                examples=m.count,
            )
            points.setdefault(m.name, []).append(made)
    return Compared(
        detail=detail, ink=ink, points=points, seconds=max(taken.values(), default=0.0), bytes=max(moved.values())
    )


def names(runs: Sequence[Compared]) -> list[str]:
    """Metrics that at least one of the runs has, accuracy and loss first."""
    found = dict.fromkeys(name for run in runs for name in run.points)
    return sorted(found, key=lambda n: {"accuracy": 0, "loss": 1}.get(n, 2))


def chart(runs: Sequence[Compared], name: str, by: Axis, *, log: bool) -> Markup:
    """One metric of all runs by version, seconds or bytes."""
    series: list[svg.Series] = []
    one, unit = _unit(runs, by)
    word = _("version") if by == "version" else ""
    for run in runs:
        at = [
            svg.Point(
                x=_x(p, by) / one,
                y=p.value,
                note=_(
                    "{run}, version {n}: {value} after {size}, {span}",
                    run=run.detail.run.id,
                    n=p.version,
                    value=labels.number(p.value),
                    size=labels.size(p.bytes),
                    span=labels.took(p.seconds),
                ),
            )
            for p in run.points.get(name, ())
        ]
        series.append(svg.Series(name=run.detail.run.id, points=at, ink=run.ink))
    reach = [p.x for s in series for p in s.points]
    label = _("{metric} of {runs} over {axis}", metric=name, runs=many(len(runs), "run"), axis=_(AXES[by]))
    ends = (min(reach, default=0.0), max(reach, default=1.0))
    return plot(series, label=label, x_range=ends, x_label=word, x_unit=unit, height=300, log=log)


def _unit(runs: Sequence[Compared], by: Axis) -> tuple[float, str]:
    """The unit of an axis and its size; for bytes, the largest one with several units."""
    if by != "bytes":
        return 1.0, _("s") if by == "seconds" else ""
    most = max((run.bytes for run in runs), default=0)
    units = ((1e9, "GB"), (1e6, "MB"), (1e3, "kB"))
    return next(((one, unit) for one, unit in units if most >= 3 * one), (1.0, "B"))


def _x(p: VersionPoint, by: Axis) -> float:
    return {"version": float(p.version), "seconds": p.seconds, "bytes": float(p.bytes)}[by]


def costs(runs: Sequence[Compared], metric: str) -> tuple[float, list[Cost]] | None:
    """The best value of a metric that all runs have reached, and each run's cost; None if there is none."""
    low = lower_is_better(metric, stated_directions(run.detail.run.recipe.directions for run in runs))
    name = parse_metric(metric)[0]
    best = [(min if low else max)((p.value for p in run.points.get(name, ())), default=None) for run in runs]
    reached = [b for b in best if b is not None]
    if not reached:
        return None
    target = max(reached) if low else min(reached)
    found: list[Cost] = []
    for run, its_best in zip(runs, best, strict=True):
        there = (p for p in run.points.get(name, ()) if (p.value <= target if low else p.value >= target))
        found.append(Cost(run=run, best=math.nan if its_best is None else its_best, first=next(there, None)))
    return target, found


def left_out(runs: Sequence[Compared], name: str) -> dict[str, list[str]]:
    """By run, the clients that measured a metric in one of the runs, but not for this run's best or final version.

    Such values are not comparable: a run looks better without a client that has hard data. Runs that draw a cohort in
    each round are not listed, because all their values are samples.
    """
    everyone = {client for run in runs for p in run.points.get(name, ()) for client in p.clients}
    missing: dict[str, list[str]] = {}
    for run in runs:
        view = run.detail.run
        points = [p for p in run.points.get(name, ()) if p.clients]
        shown = [p for p in points if p is points[-1] or (name in view.best and p.version == view.best[name].version)]
        if not view.recipe.cohort.size and (clients := {c for p in shown for c in everyone - p.clients}):
            missing[view.id] = sorted(clients)
    return missing


def differing(runs: Sequence[Compared]) -> list[tuple[str, list[str]]]:
    """Settings that differ between the runs, except names, with each run's value."""
    filled = [recipe_form.filled(run.detail.run.recipe.model_dump(mode="json")) for run in runs]
    if not filled:
        return []
    rows = ((key, [f[key] for f in filled]) for key in filled[0] if key != "name")
    return [(key, values) for key, values in rows if len(set(values)) > 1]
