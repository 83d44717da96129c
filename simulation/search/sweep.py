"""Sweeps: simulates every combination of some settings' values and compares the results."""

import csv
import io
import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import product
from typing import Any

from murmur.protocol.errors import OperatorError
from murmur.protocol.export import escape_cell
from murmur.protocol.metrics import lower_is_better, parse_metric, stated_directions
from murmur.protocol.recipes.choices import DEFAULTS, nested
from murmur.web.curves import curves
from murmur.web.svg import INKS, Point, Series

Value = int | float | str | bool
MAX_CURVES = len(INKS)  # as many as can be told apart
_PLACEHOLDER_RECIPE = {"name": "sweep", "task": "sweep"}  # the least that parses, to get all defaults


@dataclass(frozen=True, kw_only=True, slots=True)
class SweepResult:
    """One combination: its settings by dotted name, and the result of `History.to_json`, or why it failed."""

    params: Mapping[str, Value]
    history: Mapping[str, Any] | None = None
    reason: str = ""

    @property
    def final(self) -> Mapping[str, float]:
        return self.history["versions"][-1] if self.history else {}

    @property
    def label(self) -> str:
        return ", ".join(f"{name} {value}" for name, value in self.params.items())


def axes(values: Mapping[str, Any], where: str = "") -> dict[str, tuple[Value, ...]]:
    """Return the settings of a recipe that have a list of values to try, by dotted name with the prefix `where`."""
    arguments = dict.fromkeys(values.get("args", ()), "")  # those of a script count as single values
    return _find_axes(values, nested(DEFAULTS) | _PLACEHOLDER_RECIPE | {"args": arguments}, where)


def _find_axes(values: Mapping[str, Any], defaults: Mapping[str, Any], prefix: str) -> dict[str, tuple[Value, ...]]:
    """Search nested tables for lists in settings whose default is a single value."""
    varied: dict[str, tuple[Value, ...]] = {}
    for name, value in values.items():
        default = defaults.get(name)
        if isinstance(value, Mapping) and isinstance(default, Mapping):
            varied |= _find_axes(value, default, f"{prefix}{name}.")
        elif isinstance(value, list) and isinstance(default, Value):
            if not value:
                raise OperatorError(f"{prefix}{name} is an empty list: there is nothing to try")
            varied[f"{prefix}{name}"] = tuple(dict.fromkeys(value))
    return varied


def grid(varied: Mapping[str, Sequence[Value]]) -> list[dict[str, Value]]:
    """Return every combination of the values. Those of the last name change fastest."""
    return [dict(zip(varied, chosen, strict=True)) for chosen in product(*varied.values())]


def rank_trials(trials: Sequence[SweepResult], metric: str) -> list[SweepResult]:
    """Return the trials from the best to the worst final value of a metric. Those without a finite value are last.

    `metric` is "name", "name:min" or "name:max". Without a suffix, the recipe or the name decides the direction.

    Raises:
        OperatorError: If the trials have metrics, but none has this one.
    """
    name = parse_metric(metric)[0]
    measured = {measured_name for trial in trials for measured_name in trial.final}
    if measured and name not in measured:
        raise OperatorError(f"no metric {name!r}: there are {', '.join(sorted(measured))}")

    recipes = [trial.history.get("recipe", {}) for trial in trials if trial.history]
    directions = stated_directions(recipe.get("directions", {}) for recipe in recipes)
    sign = 1.0 if lower_is_better(metric, directions) else -1.0

    def key(trial: SweepResult) -> float:
        value = trial.final.get(name, math.nan)
        return sign * value if math.isfinite(value) else math.inf

    return sorted(trials, key=key)


def columns(trials: Sequence[SweepResult]) -> tuple[list[str], list[str]]:
    """Return the names of the settings and those of the metrics that the trials have, in the order of the columns."""
    params = list(dict.fromkeys(name for trial in trials for name in trial.params))
    metrics = sorted({name for trial in trials for name in trial.final})
    return params, metrics


def rows(trials: Sequence[SweepResult]) -> list[list[Any]]:
    """Return one row per trial: its settings, final metrics, rounds, seconds, run, and why it failed."""
    params, metrics = columns(trials)
    table: list[list[Any]] = []
    for trial in trials:
        settings = [trial.params.get(name) for name in params]
        final_metrics = [trial.final.get(name) for name in metrics]
        rounds = trial.history["rounds"] if trial.history else []
        seconds = round(sum(record["seconds"] for record in rounds), 2)
        run = trial.history.get("run", "") if trial.history else ""
        table.append([*settings, *final_metrics, len(rounds), seconds, run, trial.reason])
    return table


def table_csv(trials: Sequence[SweepResult]) -> str:
    """Return a CSV table with one row per trial."""
    params, metrics = columns(trials)
    return _to_csv([[*params, *metrics, "rounds", "seconds", "run", "reason"], *rows(trials)])


def curves_csv(trials: Sequence[SweepResult]) -> str:
    """Return a CSV table with one row per version of each trial: its settings, the version, and its metrics."""
    params, metrics = columns(trials)
    table: list[list[Any]] = [[*params, "version", *metrics]]
    for trial in trials:
        settings = [trial.params.get(name) for name in params]
        versions = trial.history["versions"] if trial.history else ()
        for n, measured in enumerate(versions):
            table.append([*settings, n, *(measured.get(name) for name in metrics)])
    return _to_csv(table)


def _to_csv(table: list[list[Any]]) -> str:
    """Return a table as CSV. Texts are made safe for spreadsheets; numbers stay exact."""
    output = io.StringIO()
    writer = csv.writer(output, lineterminator="\n")
    for row in table:
        writer.writerow([escape_cell(cell) if isinstance(cell, str) else cell for cell in row])
    return output.getvalue()


def picture(trials: Sequence[SweepResult], metric: str) -> str:
    """Return a complete SVG file with the metric by version, for the first trials that have it. Rank them first."""
    name = parse_metric(metric)[0]
    drawn_trials = [trial for trial in trials if name in trial.final][:MAX_CURVES]
    series: list[Series] = []
    for ink, trial in zip(INKS, drawn_trials, strict=False):
        assert trial.history is not None
        by_version = [(n, metrics[name]) for n, metrics in enumerate(trial.history["versions"]) if name in metrics]
        points = [Point(x=n, y=value, note=f"{trial.label}: {value:.4g} at version {n}") for n, value in by_version]
        series.append(Series(name=trial.label, points=points, ink=ink))

    title = f"{name} by version"
    if len(trials) > len(drawn_trials):
        title += f", the best {len(drawn_trials)} of {len(trials)}"
    return curves(title, {"": series}, x_label="version")


def notebook(title: str, metric: str) -> str:
    """Return a Jupyter notebook (nbformat 4.5) that shows table.csv, curves.csv and sweep.svg, without any library."""
    name = parse_metric(metric)[0]
    sources = [
        ("markdown", f"# {title}\n\nThe files beside this notebook: `table.csv`, `curves.csv`, `sweep.svg`."),
        ("code", 'from IPython.display import SVG\n\nSVG(filename="sweep.svg")'),
        (
            "code",
            "import csv\nfrom pathlib import Path\n\n"
            'table = list(csv.DictReader(Path("table.csv").read_text().splitlines()))\ntable',
        ),
        (
            "code",
            'curves = list(csv.DictReader(Path("curves.csv").read_text().splitlines()))\n'
            f'[(row["version"], row["{name}"]) for row in curves if row["{name}"]]',
        ),
    ]

    cells: list[dict[str, Any]] = []
    for number, (cell_type, source) in enumerate(sources):
        lines = source.splitlines(keepends=True)
        cell: dict[str, Any] = {"id": f"cell-{number}", "cell_type": cell_type, "metadata": {}, "source": lines}
        if cell_type == "code":
            cell |= {"outputs": [], "execution_count": None}
        cells.append(cell)

    kernel = {"kernelspec": {"display_name": "Python 3", "language": "python", "name": "python3"}}
    return json.dumps({"cells": cells, "metadata": kernel, "nbformat": 4, "nbformat_minor": 5}, indent=1) + "\n"
