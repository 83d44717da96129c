"""The site's own results beside the federation's, for its page and `murmur client results`."""

from __future__ import annotations

from typing import NamedTuple

from murmur.protocol.errors import MurmurError, NotFound
from murmur.protocol.evaluation.question import question_of
from murmur.protocol.evaluation.results import RunResults, Scores
from murmur.web.paper.evaluation import label, scores_notes, scores_parts, text
from murmur.web.paper.sections import Section, Table
from murmur.web.text import labels
from murmur.web.text.language import _

from ..agent.coordinator_api import Link
from .record import Record

RUNS, VERSIONS = 10, 5  # the newest ones, unless one run is asked for


class OwnResults(NamedTuple):
    """model: the SHA-256 of the model that the run has evaluated; empty for a training."""

    run: str
    model: str
    section: Section


def own_results(record: Record, link: Link | None, run: str = "") -> list[OwnResults]:
    """The results of one run or of the newest ones. Asks the coordinator for the federation's, and sends no figure."""
    results = list[OwnResults]()
    seen = set[tuple[str, str]]()
    for name in [run] if run else record.measured_runs(RUNS):
        if not (versions := record.measurements(name)):
            raise NotFound(_("This site has no results of the run {run}.", run=name))
        if question := question_of(record.assignments(name)[-1].about.custom):
            if (question.model, question.against) in seen:
                continue
            seen |= {(question.model, question.against), (question.model, "")}
        theirs = RunResults()
        warnings = list[str]()
        try:
            theirs = link.run_results(name) if link else theirs
        except MurmurError as error:
            warnings = [_("The federation's figures are missing: {why}", why=error.detail)]
            link = link if isinstance(error, NotFound) else None
        if question:
            own = Scores.model_validate(versions[0])
            table, *parts = scores_parts(own, _("This site"), question.against_name)
            if (pooled := theirs.pooled) and isinstance(table, Table):
                column = {"": _("Pooled")} | {label(one): text(one) for one in pooled.metrics}
                table = Table(table.name, table.caption, [[*row, column.get(row[0], "–")] for row in table.rows])
            title = _("Evaluation of {model}", model=question.name)
            results.append(
                OwnResults(name, question.model, Section(title, [table, *parts], [], [*scores_notes(own)], warnings))
            )
            continue
        names = sorted({metric for own in versions.values() for metric in own})
        rows = [[_("Version"), *(head for n in names for head in (labels.metric(n), _("Federation")))]]
        for n in sorted(versions, reverse=True)[: None if run else VERSIONS]:
            both = versions[n], theirs.metrics.get(n, {})
            rows.append([str(n), *(labels.number(of.get(metric)) for metric in names for of in both)])
        table = Table("versions", _("On this site's test data, each beside the federation's mean"), rows)
        results.append(OwnResults(name, "", Section(_("Run {run}", run=name), [table], [], [], warnings)))
    return results
