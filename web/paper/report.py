"""A study's results as HTML, and as the files of a report."""

from __future__ import annotations

import io
import re
import zipfile
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

from jinja2 import Environment, FileSystemLoader, StrictUndefined
from markupsafe import Markup

from murmur.protocol.export import write_rows
from murmur.protocol.study_results import Fit, Result, Summary, SurvivalCurves

from ..text.language import ENGLISH, speaking
from .questions import questions_text
from .sections import INDENT, Figure, Section, Table, section

TEXT_WIDTH = 620  # pixels between the margins of a Word page
EMU = 9525  # Word's units in a pixel
METHODS = {
    "all": "We analysed the data of {sites} sites with Murmur, without pooling them. Each site computed sums from its "
    "own rows, and secure aggregation revealed only their totals over all sites. Counts of fewer than {limit} people "
    "were hidden or rounded, with any number of the same result that would reveal them. Rows with a missing value in a "
    "regression or a survival analysis were left out of it. Tests are two-sided, and confidence intervals have a level "
    "of 95 %.",
    "summary": "We describe numbers by mean, standard deviation (SD), median and interquartile range (IQR), and "
    "categories by counts and by percentages of the known values.",
    "groups": "We compare groups by absolute standardized differences, averaged over all pairs of groups. For "
    "categories, these are Mahalanobis distances.",
    "survival": "We computed Kaplan-Meier curves on a fixed grid of times from cumulative counts, rounded to multiples "
    "of {limit}. People censored between two times counted as half at risk. Intervals use the log-log transformation "
    "and Greenwood's variance, and were widened to include the largest possible error of the grid and the rounding.",
    "log_rank": "The log-rank test used exact times and was stratified by site.",
}


def result_html(result: Result) -> Markup:
    """A result's warnings, tables, figures and notes for a page or a notebook, without heading, scripts or styles."""
    return section_html(section(result))


def section_html(of: Section) -> Markup:
    """The same for any section."""
    return Markup(_render("result.html", section=of))


def report_files(study: str, results: Sequence[Result]) -> dict[str, bytes]:
    """The files of a report in English, by name: report.html, report.docx, questions.toml, and CSV and SVG files.

    study: its name. results: one or more, in the order to show.
    """
    with speaking(ENGLISH):
        sections = [*_numbered(map(section, results))]
    files = dict[str, str]()
    for at, one in enumerate(sections, 1):
        files[f"{at}-values.csv"] = records_csv(one)
        for part in one.parts:
            name = f"{at}-{part.name}"
            files |= {f"{name}.svg": part.svg} if isinstance(part, Figure) else {f"{name}.csv": table_csv(part, one)}
    files["questions.toml"] = questions_text(study, results)
    values = {"study": study, "sections": sections, "methods": methods(results)}
    files["report.html"] = _render("report.html", questions=files["questions.toml"], **values)
    return {name: text.encode() for name, text in files.items()} | {"report.docx": _word(sections, values)}


def report_zip(study: str, results: Sequence[Result]) -> bytes:
    """`report_files` as one ZIP file."""
    return _zipped(report_files(study, results))


def methods(results: Sequence[Result]) -> str:
    """A paragraph for a paper's methods section."""
    sentences = [METHODS["all"]]
    limit = max(result.min_people for result in results)
    for result in results:
        if isinstance(result, Summary):
            sentences += [METHODS["summary"], METHODS["groups"] * bool(result.differences)]
        elif isinstance(result, SurvivalCurves):
            sentences += [METHODS["survival"], METHODS["log_rank"] * bool(result.log_rank)]
    sites = max(len(result.site_names) or result.sites for result in results)
    sentences = [sentence.format(sites=sites, limit=limit) for sentence in sentences]
    for fit in (result for result in results if isinstance(result, Fit)):
        sentences.append(f"We fitted {fit.formula} by {fit.family_title} regression. {fit.method}".rstrip())
    return " ".join(dict.fromkeys(filter(None, sentences)))


def table_csv(table: Table, of: Section) -> str:
    """A table as it is printed, with its section's notes below. The byte order mark makes Excel read UTF-8."""
    return "\ufeff" + _csv([*table.rows, [], *([note] for note in (*of.warnings, *of.notes))])


def records_csv(of: Section) -> str:
    """A section's numbers with all digits."""
    return _csv([[*record] for record in of.records[:1]] + [[*record.values()] for record in of.records])


def _csv(rows: Iterable[Sequence[Any]]) -> str:
    write_rows(text := io.StringIO(), rows)
    return text.getvalue()


def _numbered(sections: Iterable[Section]) -> Iterator[Section]:
    """With numbers in the captions. Questions about the same rows share one flow chart."""
    seen = set[Figure]()
    counts = Counter[str]()
    for one in sections:
        parts = [part for part in one.parts if isinstance(part, Table) or part.name != "flow" or part not in seen]
        seen |= {part for part in parts if isinstance(part, Figure)}
        for at, part in enumerate(parts):
            counts[kind := type(part).__name__] += 1
            parts[at] = replace(part, caption=f"{kind} {counts[kind]}. {part.caption}")
        yield replace(one, parts=parts)


def _word(sections: Sequence[Section], values: Mapping[str, Any]) -> bytes:
    """Office Open XML. Its figures are SVG, which Word 2016 and later can show and edit."""
    figures = [part for one in sections for part in one.parts if isinstance(part, Figure)]
    images = dict[Figure, tuple[int, int, int]]()
    files = dict[str, str]()
    for number, figure in enumerate(figures, 1):
        width, height = map(int, re.findall(r'viewBox="0 0 (\d+) (\d+)"', figure.svg)[0])
        scale = EMU * min(1, TEXT_WIDTH / width)
        images[figure], files[f"word/{number}.svg"] = (number, round(width * scale), round(height * scale)), figure.svg
    for part in _render("word.xml", images=images, **values).split("<?file ")[1:]:
        name, _, text = part.partition("?>")
        files[name] = '<?xml version="1.0" encoding="UTF-8" standalone="yes"?>' + text
    not_xml = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\ufffe\uffff]")
    return _zipped({name: not_xml.sub("\ufffd", text).encode() for name, text in files.items()})


def _zipped(files: Mapping[str, bytes]) -> bytes:
    with zipfile.ZipFile(archive := io.BytesIO(), "w") as opened:
        for name, content in sorted(files.items()):
            opened.writestr(zipfile.ZipInfo(name), content, zipfile.ZIP_DEFLATED)  # without the time of day
    return archive.getvalue()


def _render(template: str, **values: Any) -> str:
    return _templates().get_template(template).render(indent=INDENT, **values)


@cache
def _templates() -> Environment:
    loader = FileSystemLoader(Path(__file__).with_name("templates"))
    return Environment(loader=loader, autoescape=True, undefined=StrictUndefined, trim_blocks=True)
