"""A study's runs and their results, as the pages of the coordinator and of the sites show them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from itertools import pairwise
from pathlib import Path

from markupsafe import Markup
from starlette.responses import Response

from murmur.protocol.errors import MurmurError, NotFound
from murmur.protocol.run_kinds import RunKind
from murmur.protocol.studies import SiteStatus, StudyView, question_text, site_statuses
from murmur.protocol.study_results import Fit, Result, RiskFit, Summary, read_result
from murmur.protocol.tensors import map_file, read_layout
from murmur.protocol.views import RunView
from murmur.protocol.views.run_lists import MOST, RunQuery

from ..charts.forest import NARROW, forest
from ..charts.histogram import histogram
from ..console import Console
from ..paper.report import report_files, result_html
from ..paper.sections import section
from ..text.language import _


@dataclass(frozen=True, kw_only=True, slots=True)
class StudyBoard:
    """The live parts of a study's page."""

    now: datetime
    study: StudyView
    sites: list[SiteStatus]
    runs: list[RunView]


@dataclass(frozen=True, kw_only=True, slots=True)
class Described:
    """A column's statistics or curve."""

    name: str
    lines: list[str]
    bars: Markup = field(default_factory=Markup)
    by_outcome: dict[str, dict[str, int | None]] = field(default_factory=dict[str, dict[str, int | None]])


@dataclass(frozen=True, kw_only=True, slots=True)
class Answer:
    """A result for a page. narrow: its forest plot for phones. tiles: histograms or curves. files: by name."""

    title: str
    html: Markup
    narrow: Markup = field(default_factory=Markup)
    tiles: Sequence[Described] = ()
    outcome: str = ""
    curves: bool = False
    files: Mapping[str, bytes] = field(default_factory=dict[str, bytes])


def board(console: Console, name: str) -> StudyBoard:
    study = console.study(name)
    sites = site_statuses(console.clients(), study)
    return StudyBoard(now=console.now(), study=study, sites=sites, runs=analyses(console, name))


def is_study_run(run: RunView) -> bool:
    """Return whether a run belongs on the page of a study. A stored simulation of an analysis does not."""
    return run.recipe.run_kind is RunKind.ANALYSIS and not run.simulation


def question(run: RunView) -> str:
    """What a run asks, in the reader's language."""
    strategy = run.recipe.strategy
    text = question_text(strategy.name, strategy.options, _)
    return _("{question}, with site effects", question=text) if strategy.options.get("site_effects") else text


def analyses(console: Console, study: str) -> list[RunView]:
    """All runs of a study's analyses, the newest first."""
    pages = [console.run_page(RunQuery(task=study, limit=MOST))]
    while after := pages[-1].after:
        pages.append(console.run_page(RunQuery(task=study, limit=MOST, after=after)))
    return [run for page in pages for run in page.runs if is_study_run(run)]


def results(console: Console, study: str, runs: Sequence[RunView]) -> Iterator[tuple[RunView, Result | None]]:
    """The finished runs. None stands for a result that was deleted, or that this release can't read."""
    sites = site_statuses(console.clients(), console.study(study))
    for run in runs:
        if run.state == "finished":
            try:
                result = stored(console.version_file(console.versions(run.id, most=1)[0].sha256))
            except (MurmurError, LookupError):
                yield run, None
            else:
                cohort = run.recipe.cohort.clients
                yield run, result.with_checks([site for site in sites if site.site in cohort], cohort)


def stored(path: Path) -> Result:
    """The result in a version's file. Raises OperatorError if it has none."""
    return read_result(map_file(path, read_layout(path)))


def answer(console: Console, run: RunView) -> Answer | None:
    """None unless the run is a finished analysis."""
    finished = results(console, run.recipe.task, [run]) if is_study_run(run) else ()
    return next((shown(result) for _run, result in finished), None)


def shown(result: Result | None) -> Answer:
    if result is None:
        why = _("This result was deleted, or is from a later release of Murmur. The report leaves it out.")
        return Answer(title=_("Result"), html=Markup('<p class="note warn">{}</p>').format(why))
    curves = _curves(result) if isinstance(result, RiskFit) else []
    return Answer(
        title=section(result).title,
        html=result_html(result),
        narrow=forest(result, headed=False, shape=NARROW) if isinstance(result, Fit) else Markup(),
        tiles=_described(result) if isinstance(result, Summary) and result.kind == "statistics" else curves,
        outcome=result.dictionary.get("outcome", ""),
        curves=bool(curves),
        files={name.removeprefix("1-"): file for name, file in report_files(result.study, [result]).items()},
    )


def download(files: Mapping[str, bytes], name: str, prefix: str) -> Response:
    """Raises NotFound."""
    if name not in files:
        raise NotFound(_("There is no file {name}.", name=name[:200]))
    headers = {"content-disposition": f'attachment; filename="{prefix}-{name}"'}
    return Response(files[name], media_type="application/octet-stream", headers=headers)


def _described(summary: Summary) -> list[Described]:
    tiles: list[Described] = []
    for name, column in summary.columns.items():
        heading = summary.heading(name)
        if column.hidden:
            tiles.append(Described(name=heading, lines=[_("hidden: too few sites know it")]))
            continue
        if column.counts:
            bars = [(summary.label(name, code), n) for code, n in column.counts.items()]
            hidden = _("hidden")
            lines = [", ".join(f"{label} {column.count_text(n, hidden)}" for label, n in bars)]
        else:
            (low, high) = summary.dictionary["columns"][name]["range"]
            size = len(column.histogram)
            edges = [f"{float(f'{low + (high - low) * n / size:.3g}'):g}" for n in range(size + 1)]
            bars = [*zip(map(" – ".join, pairwise(edges)), column.histogram, strict=True)]
            mean, deviation = column.moment_texts
            moments = _("Mean {mean}, standard deviation {deviation}", mean=mean, deviation=deviation)
            lines = [moments] if column.mean is not None else []
            lines += [_("Quartiles") + " " + ", ".join(f"{q:g}" for q in column.quartiles)] if column.quartiles else []
        lines.append(_("Missing") + " " + column.missing_text(summary.rows, _("hidden")))
        picture = histogram(bars, label=_("Distribution of {name}", name=heading))
        tiles.append(Described(name=heading, lines=lines, bars=picture, by_outcome=summary.labelled_by_outcome(name)))
    return tiles


def _curves(result: RiskFit) -> list[Described]:
    reach = max([0.1, *(abs(effect) for points in result.curves.values() for _bin, effect in points)])
    tiles: list[Described] = []
    for name, points in result.curves.items():
        lines = [_("Missing") + f": {effect:+.2f}" for label, effect in points if label == "missing"]
        bars = histogram([point for point in points if point[0] != "missing"], label=result.heading(name), reach=reach)
        tiles.append(Described(name=result.heading(name), lines=lines, bars=bars))
    return tiles
