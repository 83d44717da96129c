"""The main metric of several runs in one chart, and which of them leads."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from markupsafe import Markup

from murmur.protocol.metrics import lower_is_better, stated_directions
from murmur.protocol.views import Best, MetricPoint, RunView

from .. import svg
from ..charts.plot import plot
from ..console import Console
from ..text.language import _, many
from .run_labels import run_labels

MAX_RUNS = len(svg.INKS)  # in one chart, limited by the distinguishable colours
CHART_HEIGHT = 210  # pixels

Score = Best | MetricPoint  # a metric's value at one version of a run


@dataclass(frozen=True, kw_only=True, slots=True)
class Standing:
    """A run's row in the legend of a chart.

    Attributes:
        score: None if the run has no value to show.
        has_no_gain: Whether that is because no trained version has measured better than version 0.
    """

    run: RunView
    label: str
    ink: str
    score: Score | None
    has_no_gain: bool
    leads: bool


@dataclass(frozen=True, kw_only=True, slots=True)
class Curves:
    """Runs of one task. `metric` and `picture` are empty until one of them has measured something.

    Attributes:
        model: Their name; empty if they have several.
        shows_best: Whether the legend has each run's best version, instead of its newest measured one.
        best_of: The number of runs of which these are the best; 0 if they were not chosen by their values.
    """

    model: str
    metric: str
    picture: Markup
    standings: list[Standing]
    shows_best: bool
    best_of: int


def by_model(runs: Iterable[RunView]) -> dict[str, list[RunView]]:
    """Return the runs that train a model, by its name and in their order."""
    runs_by_model: dict[str, list[RunView]] = {}
    for run in runs:
        if run.recipe.run_kind.rules.produces_model:
            runs_by_model.setdefault(run.name, []).append(run)
    return runs_by_model


def curves(console: Console, runs: Sequence[RunView], *, best: bool = False) -> Curves:
    """Draw up to `MAX_RUNS` runs of a task. The first with a main metric chooses it.

    By default, these are the first runs, each with its newest value as on its own page: the best of many values on test
    data overstates a model's quality. With `best`, they are the best runs, each with its best value.
    """
    metric = next((run.metric for run in runs if run.metric), "")
    best_of = len(runs) if best and len(runs) > MAX_RUNS else 0
    ranked = _best_first(runs, metric, best_scores(runs, metric)) if best_of else []
    drawn_runs = (ranked or runs)[:MAX_RUNS]
    points_by_run = {run.id: console.metric_outline(run, metric) for run in drawn_runs if metric in run.latest}
    newest_scores = {run_id: points[-1] for run_id, points in points_by_run.items() if points}
    scores = best_scores(drawn_runs, metric) if best else newest_scores
    rows = standings(drawn_runs, metric, scores, inks(console, drawn_runs))

    all_series: list[svg.Series] = []
    for row in rows:
        if points := points_by_run.get(row.run.id):
            line = [svg.Point(x=point.version, y=point.value) for point in points]
            best_version = row.score.version if best and row.score else None
            all_series.append(svg.Series(name=row.label, points=line, ink=row.ink, best=best_version))

    picture = Markup()
    if versions := [point.x for series in all_series for point in series.points]:
        run_count = many(len(all_series), "run")
        label = _("{metric} of {runs} over {axis}", metric=metric, runs=run_count, axis=_("versions"))
        x_range = (min(versions), max(versions))
        picture = plot(all_series, label=label, x_range=x_range, x_label=_("version"), height=CHART_HEIGHT, hover=False)
    has_one_name = len({run.name for run in drawn_runs}) == 1
    model = drawn_runs[0].name if has_one_name else ""
    return Curves(model=model, metric=metric, picture=picture, standings=rows, shows_best=best, best_of=best_of)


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


def best_scores(runs: Sequence[RunView], metric: str) -> dict[str, Score]:
    """Return each run's best value by its id, unless that is the value of its untrained version."""
    return {run.id: best for run in runs if (best := run.trained_best(metric))}


def standings(
    runs: Sequence[RunView], metric: str, scores: Mapping[str, Score], ink_by_run: Mapping[str, str]
) -> list[Standing]:
    """Return a row for each run, in their order. `scores` has the values to show and compare, by run id."""
    labels = run_labels(runs)
    leader = _leader(runs, metric, scores)
    return [
        Standing(
            run=run,
            label=labels[run.id],
            ink=ink_by_run[run.id],
            score=scores.get(run.id),
            has_no_gain=run.id not in scores and run.state == "finished" and metric in run.best,
            leads=run is leader,
        )
        for run in runs
    ]


def _best_first(runs: Sequence[RunView], metric: str, scores: Mapping[str, Score]) -> list[RunView]:
    """Return the runs whose score is that of a trained version, sorted by its value."""
    values = {run_id: score.value for run_id, score in scores.items() if score.version and math.isfinite(score.value)}
    trained = [run for run in runs if run.id in values]
    should_fall = lower_is_better(metric, stated_directions(run.recipe.directions for run in trained))
    return sorted(trained, key=lambda run: values[run.id], reverse=not should_fall)


def _leader(runs: Sequence[RunView], metric: str, scores: Mapping[str, Score]) -> RunView | None:
    """Return the run with the best score, or None if there is a tie or the values are not comparable."""
    ranked = _best_first(runs, metric, scores)
    test_data = {_test_data(run, scores[run.id]) for run in ranked}
    if len(ranked) < 2 or len(test_data) > 1:
        return None

    first, second = ranked[:2]
    is_tie = scores[first.id].value == scores[second.id].value
    return None if is_tie else first


def _test_data(run: RunView, score: Score) -> tuple[str, tuple[str, ...]]:
    """Return the task and the sites behind a run's score. Those of a cohort are only a sample, and left out."""
    sites = () if run.recipe.cohort.size else score.sites
    return run.recipe.task, sites
