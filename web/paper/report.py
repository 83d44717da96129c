"""A study's results as HTML, and as the files of a report."""

import io
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import UTC, date, datetime
from functools import cache, partial
from pathlib import Path
from typing import Any

from jinja2 import Environment, FileSystemLoader, StrictUndefined
from markupsafe import Markup

from murmur import __version__
from murmur.protocol.export import write_rows
from murmur.protocol.study_results import Fit, Model, Result, Summary, SurvivalCurves

from ..text.language import ENGLISH, use_language
from .adjusted import adjusted_sections
from .combined import results_text
from .comparable import reported_fits
from .crude import CrudeEstimates, crude_section
from .files import LazyFiles, zip_files
from .parts import INDENT, Figure, Section, Table
from .questions import question_of, questions_text
from .rounded_counts import as_reported
from .sections import section
from .shortening import shortened
from .subgroups import subgroup_sections
from .unanswered import Unanswered, unanswered_section
from .word import word_file
from .wording import effect_labels, enumeration

Entry = Result | CrudeEstimates  # what has a number in a report

# Sentences for the methods of a paper: one for every report, the others for what its results contain.
METHODS = {
    "federated": "We analysed the data of {sites} sites with Murmur, without pooling them. Each site computed sums "
    "from its own rows, and secure aggregation revealed only their totals over all sites.",
    "by_site": "We analysed the data of {sites} sites with Murmur, without pooling them. Each site computed sums from "
    "its own rows, which were added by secure aggregation. For {by_site}, the sites that had agreed to it also "
    "revealed their own statistics or estimates under their names.",
    "local": "We analysed the tables of {sites} sites with Murmur on one machine. Each result was checked for small "
    "cells by itself, so the difference between two results can describe fewer than {limit} people.",
    "all": "Counts below the minimum cell size of {limit} people were suppressed or rounded, as was any count of the "
    "same result that would reveal them by subtraction. Regressions and survival analyses used complete cases. Tests "
    "are two-sided, and confidence intervals (CI) have a level of 95 %.",
    "padded": "So that no person's values follow from the difference between two results, the sites left out a few "
    "randomly chosen people from any analysis that would otherwise have differed from another, or from the whole data "
    "set, by fewer than {limit} people (padding). This affected {padded}. Padded tables and figures are marked, and "
    "their numbers can differ from those of all eligible people.",
    "summary": "We describe continuous variables by mean, standard deviation (SD), median and interquartile range "
    "(IQR), and categorical variables by counts and by percentages of the non-missing values.",
    "groups": "We compare groups by absolute standardized differences, averaged over all pairs of groups. For "
    "categorical variables, these are Mahalanobis distances.",
    "tests": "P values for differences between groups are from Welch's t test or one-way analysis of variance for "
    "continuous variables, and from Pearson's chi-square test for categorical ones, with Yates' correction in 2 × 2 "
    "tables. They ignore the sites and are not adjusted for multiple comparisons.",
    "survival": "We computed Kaplan-Meier curves on a fixed grid of times from cumulative counts, rounded to multiples "
    "of {limit}. People censored between two times counted as half at risk. Intervals use the log-log transformation "
    "and Greenwood's variance, and were widened to include the largest possible error of the grid and the rounding.",
    "log_rank": "The log-rank test used exact times and was stratified by site.",
    "performance": "Intervals of the area under the ROC curve (AUC) follow DeLong's method.",
    "heterogeneity": "Random-effects estimates over sites follow DerSimonian and Laird's method.",
    "merged": "To protect privacy, a level with fewer than {limit} people or people with one outcome, or at too few "
    "sites, was merged with the next common level, or else the last. A variable with only one level left was not "
    "included. The tables name these levels and variables.",
    "crude": "We estimated crude {effect}s for {outcome} by a separate {family} regression on each variable, fitted to "
    "the rows that have its value. {method} These estimates are not adjusted for multiple comparisons.",
    "adjusted": "Crude and adjusted estimates are from separate models, each fitted to its own complete cases.",
    "subgroups": "We fitted the model separately in each subgroup, and compared subgroups by the Wald test of an "
    "interaction in one model for all of them. These tests are not adjusted for multiple comparisons.",
}


def result_html(result: Result) -> Markup:
    """Return a result's warnings, tables, figures and notes as HTML, without a heading, scripts or styles."""
    return section_html(section(result))


def section_html(content: Section) -> Markup:
    """Return a section's warnings, tables, figures and notes as HTML, without a heading, scripts or styles."""
    return Markup(_render("result.html", section=content))


def report_files(
    study: str,
    results: Sequence[Entry],
    *,
    day: date | None = None,
    unanswered: Sequence[Unanswered] = (),
    is_local: bool = False,
) -> LazyFiles:
    """Return the files of a report in English.

    Args:
        study: The study's name.
        results: One or more results, in the order in which to show them.
        day: The report's date; by default today, in UTC. Only the line below the title depends on it.
        unanswered: What could not be computed, for a last section.
        is_local: Whether the results are from tables on one machine, and not from a federation.

    Returns:
        The contents by file name: report.html, report.docx, and questions.toml, which repeats the analyses. Each result
        also has a CSV file with all digits, one for each table, and an SVG file for each figure. Their names start
        with the result's number. The sections that combine regressions have the same files, with the next numbers.
    """
    sections = [replace(content, warnings=content.paper_warnings) for content in report_sections(results)]

    texts = dict[str, str]()
    for number, content in enumerate(sections, 1):
        texts[f"{number}-values.csv"] = records_csv(content)
        for part in (*content.parts, *content.attachments):
            if isinstance(part, Figure):
                texts[f"{number}-{part.name}.svg"] = part.svg
            else:
                texts[f"{number}-{part.name}.csv"] = table_csv(part, content)

    if unanswered:
        sections.append(unanswered_section(unanswered))

    texts["questions.toml"] = questions_text(study, [result for entry in results for result in _results_in(entry)])
    with use_language(ENGLISH):
        methods_text = methods(results, is_local=is_local)
    day = day or datetime.now(UTC).date()
    template_values = {
        "title": f"Statistical report of the study “{study}”",
        "byline": f"Generated on {day.isoformat()} with Murmur {__version__}",
        "sections": sections,
        "methods": methods_text.split("\n\n"),
    }
    texts["report.html"] = _render("report.html", questions=texts["questions.toml"], **template_values)

    files = {name: text.encode() for name, text in texts.items()}
    make_word_file = partial(word_file, sections, partial(_render, "word.xml", **template_values))
    return LazyFiles({**files, "report.docx": make_word_file})


def report_sections(results: Sequence[Entry]) -> list[Section]:
    """Return a report's sections in English: one for each result, then those that combine its regressions."""
    tables = [result for result in results if isinstance(result, Summary)]
    results = [as_reported(result, tables) if isinstance(result, Model) else result for result in results]
    fits = reported_fits(results)
    with use_language(ENGLISH):
        sections = [*_sections_with_distinct_titles(results), *adjusted_sections(fits), *subgroup_sections(fits)]
    return [*_number_captions(sections)]


def report_zip(study: str, results: Sequence[Result]) -> bytes:
    """Return the `report_files` as one ZIP file."""
    return zip_files(report_files(study, results))


def methods(results: Sequence[Entry], *, is_local: bool = False) -> str:
    """Return a paper's methods for these results: paragraphs on the data, the descriptions and the regressions.

    It states the largest number of sites and the largest minimum cell size of any result.
    """
    all_results = [result for entry in results for result in _results_in(entry)]
    limit = max(result.min_people for result in all_results)
    # Count the sites without usable rows too, unless the result lacks their names.
    site_count = max(len(result.site_names) or result.sites for result in all_results)

    numbered = [(number, _results_in(entry)) for number, entry in enumerate(results, 1)]
    padded = [number for number, parts in numbered if any(result.padded for result in parts)]
    by_site = [number for number, parts in numbered if any(result.names_sites for result in parts)]

    if is_local:
        general = [METHODS["local"].format(sites=site_count, limit=limit)]
    elif by_site:
        general = [METHODS["by_site"].format(sites=site_count, by_site=results_text(by_site))]
    else:
        general = [METHODS["federated"].format(sites=site_count)]
    general.append(METHODS["all"].format(limit=limit))
    if padded:
        general.append(METHODS["padded"].format(limit=limit, padded=results_text(padded)))

    topics: list[str] = []
    for result in results:
        if isinstance(result, Summary):
            topics.append("summary")
            if result.differences:
                topics.append("groups")
            if any(result.tests.values()):
                topics.append("tests")
        elif isinstance(result, SurvivalCurves):
            topics.append("survival")
            if result.log_rank:
                topics.append("log_rank")
    descriptions = [METHODS[topic].format(limit=limit) for topic in topics]

    regressions = [result for result in results if isinstance(result, Fit)]
    models = [_crude_method(entry.fits[0]) for entry in results if isinstance(entry, CrudeEstimates) and entry.fits]
    models += _regression_methods(regressions)
    if any(fit.performance for fit in regressions):
        models.append(METHODS["performance"])
    if any(fit.heterogeneity for fit in regressions):
        models.append(METHODS["heterogeneity"])
    if any(isinstance(result, Model) and result.merged_levels for entry in results for result in _results_in(entry)):
        models.append(METHODS["merged"].format(limit=limit))
    fits = reported_fits(results)
    if adjusted_sections(fits):
        models.append(METHODS["adjusted"])
    if subgroup_sections(fits):
        models.append(METHODS["subgroups"])
    paragraphs = [" ".join(dict.fromkeys(sentences)) for sentences in (general, descriptions, models) if sentences]
    return "\n\n".join(paragraphs)


def table_csv(table: Table, content: Section) -> str:
    """Return a table as it is printed, with its section's warnings and notes below it, as CSV."""
    note_rows = [[note] for note in (*content.paper_warnings, *content.notes)]
    return "\ufeff" + _csv_text([*table.rows, [], *note_rows])  # the byte order mark makes Excel read UTF-8


def records_csv(content: Section) -> str:
    """Return a section's numbers with all digits as CSV, with a header. Without records, the text is empty."""
    rows = [list(record.values()) for record in content.records]
    if content.records:
        header = list(content.records[0])
        rows.insert(0, header)
    return _csv_text(rows)


def _results_in(entry: Entry) -> Sequence[Result]:
    return entry.fits if isinstance(entry, CrudeEstimates) else [entry]


def _crude_method(fit: Fit) -> str:
    values = {"effect": fit.effect, "outcome": fit.outcome_text, "family": fit.family_title, "method": fit.method}
    return METHODS["crude"].format(**values)


def _regression_methods(fits: Sequence[Fit]) -> Iterator[str]:
    """Yield a sentence for each outcome and method, with the terms of all its models, and then the method's details."""
    terms_by_analysis = dict[tuple[str, str], list[str]]()
    for fit in fits:
        opening = f"We estimated {fit.effect}s for {fit.outcome_text} by {fit.family_title} regression"
        terms = enumeration([*effect_labels(fit).values()]) or "an intercept alone"
        terms_by_analysis.setdefault((opening, fit.method), []).append(f"on {terms}")

    for (opening, method), all_terms in terms_by_analysis.items():
        models = [*dict.fromkeys(all_terms)]
        if len(models) > 1:
            opening += f", in {len(models)} models:"
        yield f"{opening} {'; '.join(models)}. {method}".rstrip()


def _csv_text(rows: Iterable[Sequence[Any]]) -> str:
    buffer = io.StringIO()
    write_rows(buffer, rows)
    return buffer.getvalue()


def _report_section(entry: Entry) -> Section:
    if isinstance(entry, CrudeEstimates):
        return crude_section(entry)
    if isinstance(entry, Fit):
        return shortened(section(entry), entry)
    return section(entry)


def _sections_with_distinct_titles(results: Sequence[Entry]) -> Iterator[Section]:
    """Yield each result's section. If several have one title, add to it the fields in which their questions differ."""
    sections = [_report_section(entry) for entry in results]
    questions = [question_of(entry).model_dump() if isinstance(entry, Result) else {} for entry in results]
    for content, question in zip(sections, questions, strict=True):
        namesakes = [other for twin, other in zip(sections, questions, strict=True) if twin.title == content.title]

        differences: list[str] = []
        for field, value in question.items():
            if value and any(other[field] != value for other in namesakes):
                differences.append(_field_text(field, value))
        yield replace(content, title=f"{content.title} ({'; '.join(differences)})") if differences else content


def _field_text(field: str, value: str | bool | list[str] | list[float]) -> str:
    """Return a question's field in words, as in "by site" or "columns: age, sex"."""
    name = field.replace("_", " ")
    if isinstance(value, bool):
        return name
    return f"{name}: {', '.join(map(str, value)) if isinstance(value, list) else value}"


def _number_captions(sections: Iterable[Section]) -> Iterator[Section]:
    """Yield the sections with "Table 1. " or "Figure 1. " and so on before their captions, counted over all of them.

    Questions about the same rows share one flow chart, so a chart that an earlier section has is left out.
    """
    earlier_figures = set[str]()
    count_by_kind = Counter[str]()
    for content in sections:
        numbered_parts: list[Table | Figure] = []
        for part in content.parts:
            is_repeated_flow_chart = isinstance(part, Figure) and part.name == "flow" and part.svg in earlier_figures
            if is_repeated_flow_chart:
                continue
            kind = type(part).__name__
            count_by_kind[kind] += 1
            numbered_parts.append(replace(part, caption=f"{kind} {count_by_kind[kind]}. {part.caption}"))

        earlier_figures.update(part.svg for part in content.parts if isinstance(part, Figure))
        yield replace(content, parts=numbered_parts)


def _render(template: str, **values: Any) -> str:
    return _templates().get_template(template).render(indent=INDENT, **values)


@cache
def _templates() -> Environment:
    loader = FileSystemLoader(Path(__file__).with_name("templates"))
    return Environment(loader=loader, autoescape=True, undefined=StrictUndefined, trim_blocks=True)
