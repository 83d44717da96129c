"""The main metric of several runs in one chart, and which of them leads."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from markupsafe import Markup

from murmur.protocol.metrics import lower_is_better, stated_directions
from murmur.protocol.views import Best, RunView

from .. import svg
from ..charts.plot import plot
from ..console import Console
from ..text.language import _, many
from .run_labels import run_labels

MAX_RUNS = len(svg.INKS)  # in one chart, limited by the distinguishable colours
CHART_HEIGHT = 210  # pixels


@dataclass(frozen=True, kw_only=True, slots=True)
class Standing:
    """A run's row in the legend of a chart. `best` is None if no trained version is its best."""

    run: RunView
    label: str
    ink: str
    best: Best | None
    leads: bool


@dataclass(frozen=True, kw_only=True, slots=True)
class Curves:
    """Runs of one task. `metric` and `picture` are empty until one of them has measured something.

    Attributes:
        model: Their name; empty if they have several.
        best_of: The number of runs of which these are the best; 0 if they were not chosen by their values.
    """

    model: str
    metric: str
    picture: Markup
    standings: list[Standing]
    best_of: int


def by_model(runs: Iterable[RunView]) -> dict[str, list[RunView]]:
    """Return the runs that train a model, by its name and in their order."""
    runs_by_model: dict[str, list[RunView]] = {}
    for run in runs:
        if run.recipe.run_kind.rules.produces_model:
            runs_by_model.setdefault(run.name, []).append(run)
    return runs_by_model


def curves(console: Console, runs: Sequence[RunView], *, best: bool = False) -> Curves:
    """Draw up to `MAX_RUNS` runs of a task: the first ones, or the best. The first with a main metric chooses it."""
    metric = next((run.metric for run in runs if run.metric), "")
    best_of = len(runs) if best and len(runs) > MAX_RUNS else 0
    ranked = _best_first(runs, metric) if best_of else []
    drawn_runs = (ranked or runs)[:MAX_RUNS]
    points_by_run = {run.id: console.metric_outline(run, metric) for run in drawn_runs if metric in run.latest}
    rows = standings(drawn_runs, metric, inks(console, drawn_runs))

    all_series: list[svg.Series] = []
    for row in rows:
        if points := points_by_run.get(row.run.id):
            line = [svg.Point(x=point.version, y=point.value) for point in points]
            best_version = row.best.version if row.best else None
            all_series.append(svg.Series(name=row.label, points=line, ink=row.ink, best=best_version))

    picture = Markup()
    if versions := [point.x for series in all_series for point in series.points]:
        run_count = many(len(all_series), "run")
        label = _("{metric} of {runs} over {axis}", metric=metric, runs=run_count, axis=_("versions"))
        x_range = (min(versions), max(versions))
        picture = plot(all_series, label=label, x_range=x_range, x_label=_("version"), height=CHART_HEIGHT, hover=False)
    has_one_name = len({run.name for run in drawn_runs}) == 1
    model = drawn_runs[0].name if has_one_name else ""
    return Curves(model=model, metric=metric, picture=picture, standings=rows, best_of=best_of)


def inks(console: Console, runs: Sequence[RunView]) -> dict[str, str]:
    """Return, by id, a different colour for each of at most `MAX_RUNS` runs.

    Runs take the colours in turn, so that a run has the same one in every chart. Only if an older run
    in this chart has it too, the run gets a free one.
    """
    numbers = console.run_numbers([run.id for run in runs])
    oldest_first = sorted(runs, key=lambda run: (run.created_at, run.id))
    all_inks = list(svg.INKS)

    ink_by_run: dict[str, str] = {}
    displaced_ids: list[str] = []
    for run in oldest_first:
        own_ink = all_inks[numbers[run.id] % len(all_inks)]
        if own_ink in ink_by_run.values():
            displaced_ids.append(run.id)
        else:
            ink_by_run[run.id] = own_ink

    free_inks = [ink for ink in all_inks if ink not in ink_by_run.values()]
    return ink_by_run | dict(zip(displaced_ids, free_inks, strict=False))


def standings(runs: Sequence[RunView], metric: str, ink_by_run: Mapping[str, str]) -> list[Standing]:
    """Return a row for each run, in their order."""
    labels = run_labels(runs)
    leader = _leader(runs, metric)
    return [
        Standing(
            run=run, label=labels[run.id], ink=ink_by_run[run.id], best=run.trained_best(metric), leads=run is leader
        )
        for run in runs
    ]


def _best_first(runs: Sequence[RunView], metric: str) -> list[RunView]:
    """Return the runs whose best version by a metric is a trained one, sorted by its value."""
    trained = [run for run in runs if run.trained_best(metric) and math.isfinite(run.best[metric].value)]
    should_fall = lower_is_better(metric, stated_directions(run.recipe.directions for run in trained))
    return sorted(trained, key=lambda run: run.best[metric].value, reverse=not should_fall)


def _leader(runs: Sequence[RunView], metric: str) -> RunView | None:
    """Return the run with the best trained version, or None if there is a tie or the values are not comparable."""
    ranked = _best_first(runs, metric)
    test_data = {_test_data(run, metric) for run in ranked}
    if len(ranked) < 2 or len(test_data) > 1:
        return None

    first, second = ranked[:2]
    is_tie = first.best[metric].value == second.best[metric].value
    return None if is_tie else first


def _test_data(run: RunView, metric: str) -> tuple[str, tuple[str, ...]]:
    """Return the task and the sites behind a run's best value. Those of a cohort are only a sample, and left out."""
    sites = () if run.recipe.cohort.size else run.best[metric].sites
    return run.recipe.task, sites
