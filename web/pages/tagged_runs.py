"""The runs with one tag as a comparison over seeds: those that differ only in their seed count as one algorithm."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, takewhile
from typing import Any

from murmur.protocol.errors import BadRequest, NotFound, OperatorError
from murmur.protocol.metrics import Direction, stated_directions
from murmur.protocol.views import RoundView, RunView
from murmur.protocol.views.run_lists import RunQuery

from ..console import Console
from ..paper.parts import Section
from ..paper.seed_statistics import Measurement, Scoring, SeedRun, one_per_round
from ..paper.seeds import seeds_section, why_unusable
from ..text import labels
from ..text.language import _, many
from ..text.reasons import translate_reason
from . import recipe_form

MAX_RUNS = 200  # the page reads all metrics and rounds of each
MAX_VALUE_LENGTH = 24  # of a setting in a name, such as the hash of an algorithm
USUAL_METRICS = ("test_accuracy", "accuracy", "test_loss", "loss")  # in the order of preference
# Simulations count `population_weight` from the data, which may vary with the seed.
_NOT_COMPARED: dict[str, Any] = {"seed": True, "tags": True, "strategy": {"population_weight"}}


@dataclass(frozen=True, kw_only=True, slots=True)
class TaggedRuns:
    """What the page shows.

    Attributes:
        section: The table, the charts and their notes.
        runs: By algorithm, its runs in the order of their seeds. The first algorithm is the reference.
        metrics: The names of all metrics that the runs have.
        metric: The one that is shown, perhaps with its direction.
    """

    section: Section
    runs: dict[str, list[RunView]]
    metrics: list[str]
    metric: str


def compare_tagged(console: Console, tag: str, *, metric: str, first: str, target: str, best: bool) -> TaggedRuns:
    """Compare the runs with a tag.

    Args:
        console: Reads the runs.
        tag: The tag.
        metric: "name", "name:min" or "name:max"; empty for the most usual one.
        first: The algorithm that the others are compared with; empty for the oldest.
        target: A value of the metric as text, or empty.
        best: Whether a run's value is its best one, instead of the last.

    Raises:
        NotFound: If no run has the tag.
        BadRequest: If the metric or the target is invalid.
    """
    page = console.run_page(RunQuery(search=tag, limit=MAX_RUNS))
    tagged = [run for run in reversed(page.runs) if tag in run.tags]
    if not tagged:
        raise NotFound(_("No run has the tag {tag}.", tag=tag))

    runs = _group_runs(tagged)
    if first not in runs:  # a name has more than the description if other settings were tried under it
        first = next((name for name, group in reversed(runs.items()) if first and group[0].description == first), "")
    if first:
        runs = {first: runs[first]} | runs
    names = {name for run in tagged for name in run.latest}
    metrics = [name for name in USUAL_METRICS if name in names] + sorted(names.difference(USUAL_METRICS))
    metric = metric or next(iter(metrics), "loss")

    try:
        scoring = _scoring(tagged, metric, target, best)
    except OperatorError as error:
        raise BadRequest(error.detail) from None

    seed_runs = [_seed_run(console, name, run, scoring.metric) for name, group in runs.items() for run in group]
    section = seeds_section(seed_runs, scoring)
    warnings = [*section.warnings, *_omissions(len(tagged) - len(seed_runs), has_more=bool(page.after))]
    return TaggedRuns(section=replace(section, warnings=warnings), runs=runs, metrics=metrics, metric=metric)


def _group_runs(oldest_first: Sequence[RunView]) -> dict[str, list[RunView]]:
    """Group runs with the same description and settings under a name. Of those with one seed, the newest counts."""
    groups: dict[tuple[str, int, str], dict[int, RunView]] = {}
    for run in oldest_first:
        clients = run.simulation.clients if run.simulation else 0
        key = (run.description, clients, run.recipe.model_dump_json(exclude=_NOT_COMPARED))
        groups.setdefault(key, {})[run.recipe.seed] = run

    runs_by_group = [[group[seed] for seed in sorted(group)] for group in groups.values()]
    examples = [runs[0] for runs in runs_by_group]
    named: dict[str, list[RunView]] = {}
    for runs in runs_by_group:
        name = _name(runs[0], examples)
        named[f"{name} ({runs[0].id})" if name in named else name] = runs
    return named


def _name(run: RunView, examples: Sequence[RunView]) -> str:
    """Return a run's description, followed by the settings that differ among the examples with that description."""
    description = run.description
    all_settings = [_settings(example) for example in examples if example.description == description]

    parts = [" ".join(description.split())] if description else []
    for key, value in _settings(run).items():
        if any(settings.get(key) != value for settings in all_settings):
            parts.append(f"{key} {value[:MAX_VALUE_LENGTH]}")
    return ", ".join(parts) or run.name


def _settings(run: RunView) -> dict[str, str]:
    return recipe_form.field_texts(run.recipe.model_dump(mode="json", exclude=_NOT_COMPARED))


def _scoring(runs: Sequence[RunView], metric: str, target: str, best: bool) -> Scoring:
    stated = stated_directions(run.recipe.directions for run in runs)
    # A recipe states the direction of a central test's metric without its prefix.
    of_tests: dict[str, Direction] = {f"test_{key}": direction for key, direction in stated.items()}
    return Scoring.of(metric, {**of_tests, **stated}, target=_parse_target(target), best=best)


def _parse_target(text: str) -> float | None:
    if not text.strip():
        return None
    try:
        target = float(text)
    except ValueError:
        target = math.nan
    if not math.isfinite(target):
        raise BadRequest(_("The target must be a number."))
    return target


def _seed_run(console: Console, algorithm: str, run: RunView, metric: str) -> SeedRun:
    """Return a run's curve over its training rounds, or why it has no result."""
    seed_run = SeedRun(algorithm=algorithm, seed=run.recipe.seed, run=run.id)
    if run.state != "finished":
        has_reason = run.state == "failed" and run.reason
        return replace(seed_run, failure=translate_reason(run.why) if has_reason else labels.RUN[run.word][0])

    rounds = list(console.all_rounds(run.id))
    training_rounds = list(accumulate((round.kind == "train" for round in rounds), initial=0))
    bytes_by_version = _bytes_by_version(rounds)
    points = [
        Measurement(training_rounds[point.version], point.value, bytes_by_version.get(point.version))
        for point in console.metrics(run.id)
        if point.name == metric
    ]
    failure = why_unusable(run.latest, metric, loss_name="test_loss" if metric.startswith("test_") else "loss")
    return replace(
        seed_run,
        curve=one_per_round(points),
        client_values=_client_values(rounds, metric.removeprefix("test_")),
        failure=failure,
        ended=translate_reason(run.why),
    )


def _bytes_by_version(rounds: Sequence[RoundView]) -> dict[int, int]:
    """Return the bytes that a simulation had transferred until each version, as far as they are known."""
    known = takewhile(lambda round: round.simulated_bytes is not None, rounds)
    totals = list(accumulate((round.simulated_bytes or 0 for round in known), initial=0))
    return dict(enumerate(totals)) if len(totals) > 1 else {}


def _client_values(rounds: Sequence[RoundView], metric: str) -> list[float]:
    """Return the final model's metric at each client, if a simulation has measured that."""
    client_metrics = rounds[-1].client_metrics if rounds else None
    values = (client_metrics or {}).get(metric, ())
    return [math.nan if value is None else value for value in values]


def _omissions(repeated: int, *, has_more: bool) -> Iterator[str]:
    if repeated:
        yield _("Left out, because a newer run has the same settings and seed: {runs}.", runs=many(repeated, "run"))
    if has_more:
        yield _("Only the newest {runs} were searched for the tag.", runs=many(MAX_RUNS, "run"))
