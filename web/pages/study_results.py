"""A study's runs and their results, as the pages of the coordinator and of the sites show them."""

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
from murmur.protocol.study_results.history import with_history
from murmur.protocol.tensors import map_file, read_layout
from murmur.protocol.views import RunView
from murmur.protocol.views.run_lists import MAX_RUNS, RunQuery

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
class Tile:
    """A column's statistics or curve, as a small card on the page.

    Attributes:
        name: The heading.
        lines: The text below the chart.
        bars: The chart.
        by_outcome: The number of rows by category and outcome; None where a count is suppressed.
    """

    name: str
    lines: list[str]
    bars: Markup = field(default_factory=Markup)
    by_outcome: dict[str, dict[str, int | None]] = field(default_factory=dict[str, dict[str, int | None]])


@dataclass(frozen=True, kw_only=True, slots=True)
class Answer:
    """A result, prepared for a page.

    Attributes:
        html: Its tables and figures.
        narrow: Its forest plot for phones; empty if it has none.
        tiles: A histogram or curve for each column.
        outcome: The name of the study's outcome column.
        curves: Whether the tiles are the curves of a risk model.
        files: The contents of the files to download, by name.
    """

    title: str
    html: Markup
    narrow: Markup = field(default_factory=Markup)
    tiles: Sequence[Tile] = ()
    outcome: str = ""
    curves: bool = False
    files: Mapping[str, bytes] = field(default_factory=dict[str, bytes])


def board(console: Console, name: str) -> StudyBoard:
    """Read the live parts of a study's page."""
    study = console.study(name)
    sites = site_statuses(console.clients(), study)
    return StudyBoard(now=console.now(), study=study, sites=sites, runs=analyses(console, name))


def is_study_run(run: RunView) -> bool:
    """Return whether a run belongs on the page of a study. A stored simulation of an analysis does not."""
    return run.recipe.run_kind is RunKind.ANALYSIS and not run.simulation


def question(run: RunView) -> str:
    """Return what a run asks, in the reader's language."""
    strategy = run.recipe.strategy
    text = question_text(strategy.name, strategy.options, _)
    has_only_site_effects = strategy.options.get("site_effects") and not strategy.options.get("by_site")
    return _("{question}, with site effects", question=text) if has_only_site_effects else text


def analyses(console: Console, study: str) -> list[RunView]:
    """Return all runs of a study's analyses, the newest first."""
    pages = [console.run_page(RunQuery(task=study, limit=MAX_RUNS))]
    while pages[-1].after:
        pages.append(console.run_page(RunQuery(task=study, limit=MAX_RUNS, after=pages[-1].after)))
    return [run for page in pages for run in page.runs if is_study_run(run)]


def results(console: Console, study: str, runs: Sequence[RunView]) -> Iterator[tuple[RunView, Result | None]]:
    """Yield each finished run with its result, which is marked if a later change has outdated it.

    None stands for a result that was deleted, or that this release of Murmur can't read.
    """
    current_study = console.study(study)
    clients = console.clients()
    for run in runs:
        if run.state != "finished":
            continue

        try:
            # An analysis stores its result in the file of its newest version.
            last_version = console.versions(run.id, most=1)[0]
            result = read_result_file(console.version_file(last_version.sha256))
        except MurmurError, LookupError:
            yield run, None
        else:
            yield run, with_history(result, run, current_study, clients)


def result_of(console: Console, run: RunView) -> Result | None:
    """Return one analysis's result as `results` does, or None if it has none."""
    return next((result for _run, result in results(console, run.recipe.task, [run])), None)


def read_result_file(path: Path) -> Result:
    """Read the result in a version's file. Raises OperatorError if it has none."""
    return read_result(map_file(path, read_layout(path)))


def answer(console: Console, run: RunView) -> Answer | None:
    """Return a run's result for its page, or None unless the run is a finished analysis."""
    return render_result(result_of(console, run)) if is_study_run(run) and run.state == "finished" else None


def render_result(result: Result | None) -> Answer:
    """Render a result for a page, with its files to download.

    None stands for a result that was deleted or can't be read, and gives a note that says so.
    """
    if result is None:
        note = _("This result was deleted, or is from a later release of Murmur. The report leaves it out.")
        return Answer(title=_("Result"), html=Markup('<p class="note warn">{}</p>').format(note))

    curves = _curve_tiles(result) if isinstance(result, RiskFit) else []
    title = section(result).title
    html = result_html(result)
    narrow_plot = forest(result, headed=False, shape=NARROW) if isinstance(result, Fit) else Markup()
    # A summary of the other kind, "table", has no histograms and gets no tiles.
    tiles = _statistics_tiles(result) if isinstance(result, Summary) and result.kind == "statistics" else curves

    # A report numbers the files of its results, which a single result doesn't need.
    files = report_files(result.dictionary["name"], [result]).without_prefix("1-")
    return Answer(
        title=title,
        html=html,
        narrow=narrow_plot,
        tiles=tiles,
        outcome=result.dictionary.get("outcome", ""),
        curves=bool(curves),
        files=files,
    )


def download(files: Mapping[str, bytes], name: str, prefix: str) -> Response:
    """Return one of the files as a download, with `prefix` before its name. Raises NotFound for an unknown name."""
    if name not in files:
        raise NotFound(_("There is no file {name}.", name=name[:200]))
    headers = {"content-disposition": f'attachment; filename="{prefix}-{name}"'}
    return Response(files[name], media_type="application/octet-stream", headers=headers)


def _statistics_tiles(summary: Summary) -> list[Tile]:
    """Return a tile for each column of descriptive statistics, with a bar chart and a few lines of text.

    A categorical column gets its counts, and a continuous one its histogram, moments and quartiles. A suppressed column
    only gets that word, because the notes have the reason.
    """
    tiles: list[Tile] = []
    for name, column in summary.columns.items():
        heading = summary.heading(name)
        if column.hidden:
            tiles.append(Tile(name=heading, lines=[_("suppressed")]))
            continue

        lines: list[str] = []
        suppressed_text = _("suppressed")
        if column.counts:
            bars = [(summary.label(name, code), count) for code, count in column.counts.items()]
            lines.append(", ".join(f"{label} {column.count_text(count, suppressed_text)}" for label, count in bars))
        else:
            low, high = summary.dictionary["columns"][name]["range"]
            bars = list(zip(_bin_labels(low, high, len(column.histogram)), column.histogram, strict=True))
            mean, standard_deviation = column.moment_texts
            if column.mean is not None:
                lines.append(_("Mean {mean}, SD {deviation}", mean=mean, deviation=standard_deviation))
            if column.quartiles:
                lines.append(_("Quartiles") + " " + ", ".join(column.quartile_texts))
        if summary.padded:
            lines.append(_("Values analysed") + " " + column.known_text(suppressed_text))
        else:
            lines.append(_("Missing") + " " + column.missing_text(summary.rows, suppressed_text))

        picture = histogram(bars, label=_("Distribution of {name}", name=heading))
        tiles.append(Tile(name=heading, lines=lines, bars=picture, by_outcome=summary.labelled_by_outcome(name)))
    return tiles


def _bin_labels(low: float, high: float, bin_count: int) -> list[str]:
    """Return labels such as "20 – 30" for equal bins from `low` to `high`, with three significant digits."""
    edge_texts: list[str] = []
    for n in range(bin_count + 1):
        edge = low + (high - low) * n / bin_count
        rounded = float(f"{edge:.3g}")  # formatted again below, so that 1230 is not shown as 1.23e+03
        edge_texts.append(f"{rounded:g}")
    return [" – ".join(ends) for ends in pairwise(edge_texts)]


def _curve_tiles(result: RiskFit) -> list[Tile]:
    """Return a tile for each column of a risk model, with a bar for the effect of each bin on the log-odds.

    All tiles have the same scale. The effect of a missing value is a line of text instead of a bar.
    """
    effect_sizes = [abs(effect) for points in result.curves.values() for _bin, effect in points]
    reach = max([0.1, *effect_sizes])

    tiles: list[Tile] = []
    for name, points in result.curves.items():
        lines = [_("Missing") + f": {effect:+.2f}" for label, effect in points if label == "missing"]
        bins = [(label, effect) for label, effect in points if label != "missing"]
        bars = histogram(bins, label=result.heading(name), reach=reach)
        tiles.append(Tile(name=result.heading(name), lines=lines, bars=bars))
    return tiles
