"""The site's own results next to the federation's, for its page and `murmur client results`."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from murmur.protocol.errors import MurmurError, NotFound
from murmur.protocol.evaluation.question import Question, evaluation_question
from murmur.protocol.evaluation.results import RunResults, Scores, class_names
from murmur.web.paper.evaluation import estimate_text, metric_label_of, output_names, scores_notes, scores_parts
from murmur.web.paper.parts import Section, Table
from murmur.web.text import labels
from murmur.web.text.language import _

from ..agent.coordinator_api import Link
from .record import Record

# How many of the newest ones are shown, unless one run is asked for.
RUNS = 10
VERSIONS = 5


class OwnResults(NamedTuple):
    """The results of one run at this site.

    Attributes:
        run: The run's id.
        model: The SHA-256 of the model that the run has evaluated; empty for a training.
        section: The tables and figures to show.
    """

    run: str
    model: str
    section: Section


def own_results(record: Record, link: Link | None, run: str = "") -> list[OwnResults]:
    """Return the site's results of one run or of the newest ones, each next to the federation's.

    It asks the coordinator for the federation's figures, and sends none of the site's. An evaluation is left out if a
    newer one in the list covers the same models.

    Args:
        record: Has the site's own figures.
        link: The connection to the coordinator; None to show only the site's figures.
        run: The run to show with all its versions; empty for the newest runs.

    Raises:
        NotFound: The site has no results of that run.
    """
    results = list[OwnResults]()
    covered_model_pairs = set[tuple[str, str]]()  # the second is "" without a comparison
    run_ids = [run] if run else record.measured_runs(RUNS)
    for run_id in run_ids:
        figures_by_version = record.measurements(run_id)
        if not figures_by_version:
            raise NotFound(_("This site has no results of the run {run}.", run=run_id))

        newest_assignment = record.assignments(run_id)[-1].about
        evaluation = evaluation_question(newest_assignment.custom)
        if evaluation:
            if (evaluation.model, evaluation.against) in covered_model_pairs:
                continue
            covered_model_pairs |= {(evaluation.model, evaluation.against), (evaluation.model, "")}

        federation = RunResults()
        warnings = list[str]()
        try:
            if link:
                federation = link.run_results(run_id)
        except MurmurError as error:
            warnings = [_("The federation's figures are missing: {why}", why=error.detail)]
            if not isinstance(error, NotFound):
                link = None  # requests for the other runs would fail, too

        if evaluation:
            # An evaluation measures only in round 1, which the record stores as version 0.
            scores = Scores.model_validate(figures_by_version[0])
            classes = class_names(newest_assignment.task_options)
            section = _evaluation_section(evaluation, scores, classes, federation, warnings)
            results.append(OwnResults(run_id, evaluation.model, section))
        else:
            table = _versions_table(figures_by_version, federation, limit=None if run else VERSIONS)
            # The empty lists are the section's records and notes.
            title = _("Training of the task {task} ({run})", task=newest_assignment.task, run=run_id)
            section = Section(title, [table], [], [], warnings)
            results.append(OwnResults(run_id, "", section))
    return results


def _evaluation_section(
    evaluation: Question, scores: Scores, classes: Sequence[str], federation: RunResults, warnings: list[str]
) -> Section:
    """Return the site's scores of an evaluation, with a column of the pooled ones if the coordinator has them."""
    table, *other_parts = scores_parts(scores, _("This site"), evaluation.against_name, classes)
    if federation.pooled and isinstance(table, Table):
        pooled_by_label = {"": _("Pooled")}  # the header row has no label
        outputs = output_names(scores, classes)
        for metric in federation.pooled.metrics:
            pooled_by_label[metric_label_of(metric, outputs)] = estimate_text(metric)
        rows = [[*row, pooled_by_label.get(row[0], "–")] for row in table.rows]
        table = Table(table.name, table.caption, rows)

    title = _("Evaluation of {model}", model=evaluation.name)
    return Section(title, [table, *other_parts], [], [*scores_notes(scores)], warnings)


def _versions_table(means_by_version: dict[int, dict[str, Any]], federation: RunResults, limit: int | None) -> Table:
    """Return a row for each of the `limit` newest versions, with the site's and the federation's mean per metric."""
    metrics = sorted({metric for means in means_by_version.values() for metric in means})
    header = [_("Version")]
    for metric in metrics:
        header += [labels.metric(metric), _("Federation")]

    rows = [header]
    for version in sorted(means_by_version, reverse=True)[:limit]:
        site_means = means_by_version[version]
        federation_means = federation.metrics.get(version, {})
        row = [str(version)]
        for metric in metrics:
            row += [labels.number(site_means.get(metric)), labels.number(federation_means.get(metric))]
        rows.append(row)
    return Table("versions", _("On this site's test data, each beside the federation's mean"), rows)
