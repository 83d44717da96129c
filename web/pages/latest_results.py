"""The latest results of studies and evaluations, each reduced to a few lines for the overview."""

from collections.abc import Sequence
from dataclasses import dataclass

from markupsafe import Markup

from murmur.protocol.errors import NotFound
from murmur.protocol.run_kinds import RunKind
from murmur.protocol.studies import StudyView
from murmur.protocol.study_results import WARNINGS, Fit, Result, RiskFit
from murmur.protocol.views import RunView
from murmur.protocol.views.run_lists import RunQuery

from ..charts.forest import CARD, NARROW, forest
from ..console import Console
from ..paper.evaluation import estimate_text, metric_label_of, output_names
from ..text.language import _, many
from . import study_results

RUNS_SHOWN = 3
STUDIES_SHOWN = 3  # the newest studies, whose last answer stays on the page however many runs follow it
FIGURES_SHOWN = 5  # of one result; its page has all


@dataclass(frozen=True, kw_only=True, slots=True)
class LatestResult:
    """What a finished run has found, in the reader's language.

    Attributes:
        title: The question that the run answers.
        basis: Short statements about the data behind the result.
        heading: What the figures are, if their labels don't say it.
        figures: Pairs of a label and a value, in the result's own order.
        plots: A forest plot of the figures for wide screens and one for phones, or none.
        warnings: The number of warnings on the result's page.
    """

    run: RunView
    title: str
    basis: Sequence[str] = ()
    heading: str = ""
    figures: Sequence[tuple[str, str]] = ()
    plots: Sequence[Markup] = ()
    warnings: int = 0

    @property
    def shown_figures(self) -> Sequence[tuple[str, str]]:
        return self.figures if self.plots else self.figures[:FIGURES_SHOWN]


def latest_results(console: Console, ended: Sequence[RunView], studies: Sequence[StudyView]) -> list[LatestResult]:
    """Return the results of the newest finished runs and the last answer of the newest studies, the latest first.

    `ended` has the newest runs that have ended. Trainings among them are left out, because they have curves.
    """
    finished = [run for run in ended if run.state == "finished" and not run.recipe.run_kind.rules.produces_model]
    runs = finished[:RUNS_SHOWN]
    newest_studies = sorted(studies, key=lambda study: study.published_at, reverse=True)[:STUDIES_SHOWN]
    for study in newest_studies:
        if all(run.recipe.task != study.name for run in runs):
            runs += console.run_page(RunQuery(task=study.name, state="finished", limit=1)).runs
    runs.sort(key=lambda run: run.finished_at or run.created_at, reverse=True)

    answers: dict[str, Result | None] = {}
    for study in studies:
        analyses = [run for run in runs if run.recipe.task == study.name and study_results.is_study_run(run)]
        if analyses:
            answers |= {run.id: result for run, result in study_results.results(console, study.name, analyses)}

    # Only the latest regression gets a picture, which comes first.
    plotted = next((run for run in runs if isinstance(answers.get(run.id), Fit)), None)
    runs.sort(key=lambda run: run is not plotted)
    return [_describe(console, run, answers.get(run.id), with_plot=run is plotted) for run in runs]


def _describe(console: Console, run: RunView, answer: Result | None, *, with_plot: bool) -> LatestResult:
    match run.recipe.run_kind:
        case RunKind.ANALYSIS:
            return _describe_answer(run, answer, with_plot=with_plot)
        case RunKind.EVALUATION:
            return _describe_evaluation(console, run)
        case RunKind.SCANS:
            return LatestResult(run=run, title=_("Description of the scans of the task {task}", task=run.recipe.task))
        case RunKind.SHARED:
            title = _("Shared values of the task {task}, such as a scaler or a vocabulary", task=run.recipe.task)
            return LatestResult(run=run, title=title)
        case RunKind.TRAINING:  # of a task that has a study's name
            return LatestResult(run=run, title=run.name)


def _describe_answer(run: RunView, answer: Result | None, *, with_plot: bool) -> LatestResult:
    """Describe an analysis by its question and its main figures. `answer` is None if the result can't be read."""
    title = study_results.question(run)
    basis = [_("Study {name}", name=run.recipe.task)]
    if answer is None:
        return LatestResult(run=run, title=title, basis=basis)

    plots: list[Markup] = []
    if with_plot and isinstance(answer, Fit):  # a plot has the numbers of rows and sites
        plots = [forest(answer, headed=False, shape=shape) for shape in (CARD, NARROW)]
    else:
        basis += [many(answer.rows, "row"), many(answer.sites, "site")]

    heading = ""
    figures: list[tuple[str, str]] = []
    if isinstance(answer, Fit):
        heading = _("{effect} (95 % CI)", effect=answer.effect.capitalize())
        figures = [(estimate.label, estimate.text) for estimate in answer.estimates if estimate.column]
    elif isinstance(answer, RiskFit) and answer.auc is not None:
        figures = [(_("AUC on held-out rows"), f"{answer.auc:.3f}")]

    warnings = sum(key in WARNINGS for key, _values in answer.note_values())
    return LatestResult(
        run=run, title=title, basis=basis, heading=heading, figures=figures, plots=plots, warnings=warnings
    )


def _describe_evaluation(console: Console, run: RunView) -> LatestResult:
    """Describe an evaluation by its pooled metrics, or else by the main metric of each site that shares it."""
    try:
        evaluation = console.evaluation(run.id)
    except NotFound:  # a recipe named the algorithm, but no model
        return LatestResult(run=run, title=run.name)
    title = _("Evaluation of {model}", model=evaluation.name)

    if pooled := evaluation.pooled:
        outputs = output_names(pooled, evaluation.classes)
        figures = [(metric_label_of(metric, outputs), estimate_text(metric)) for metric in pooled.metrics]
        basis = [many(pooled.examples, "example")] if pooled.has_totals else []
        return LatestResult(run=run, title=title, basis=basis, figures=figures)

    figures = [
        (f"{site}: {metric_label_of(metric)}", estimate_text(metric))
        for site, scores in evaluation.by_site.items()
        for metric in scores.metrics[:1]
    ]
    return LatestResult(run=run, title=title, figures=figures)
