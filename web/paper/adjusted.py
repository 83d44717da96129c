"""Crude and adjusted estimates side by side, from the regressions that a report already has."""

from collections.abc import Mapping, Sequence

from murmur.protocol.formula_syntax import Node
from murmur.protocol.study_results import p_text

from . import captions
from .combined import counts_heading, counts_text, estimate_record, results_text, with_sources
from .comparable import ReportedFit
from .parts import Record, Section, Table, effect_text
from .wording import effect_labels, enumeration


def adjusted_sections(fits: Sequence[ReportedFit]) -> list[Section]:
    """Return a section for each regression with several variables, if the report also has some of them alone."""
    sections: list[Section] = []
    for adjusted in fits:
        crude_by_variable = {
            variable: crude
            for variable in adjusted.plain_variables
            for crude in _crude_fits(fits, adjusted, variable)[:1]
        }
        if crude_by_variable and len(adjusted.columns) > 1:
            sections.append(_section(adjusted, crude_by_variable))
    return sections


def _crude_fits(fits: Sequence[ReportedFit], adjusted: ReportedFit, variable: Node) -> list[ReportedFit]:
    """Return the regressions on this variable alone that can be compared with the adjusted one, the best first.

    A crude model may lack the adjusted model's site effects, but can't have them in addition.
    """
    crude_fits = [
        crude
        for crude in fits
        if (crude.scale, crude.conditions) == (adjusted.scale, adjusted.conditions)
        and len(crude.columns) == 1
        and crude.plain_variables == [variable]
        and crude.contrasts(variable) == adjusted.contrasts(variable)
        and crude.compares_within_sites <= adjusted.compares_within_sites
    ]
    return sorted(crude_fits, key=lambda crude: (crude.compares_within_sites, crude.fit.errors != adjusted.fit.errors))


def _section(adjusted: ReportedFit, crude_by_variable: Mapping[Node, ReportedFit]) -> Section:
    fit = adjusted.fit
    counts = counts_heading(fit)
    header = ["Term"]
    for model in ("Crude", "Adjusted"):
        header += [counts, f"{model} {fit.effect} (95\xa0%\xa0CI)", "p"]

    rows = [header]
    records: list[Record] = []
    for variable, crude in crude_by_variable.items():
        column = adjusted.column(variable)
        if reference := fit.references.get(column):
            rows.append([f"{fit.label(column)}: {fit.label(column, reference)}", *["", "Reference", ""] * 2])

        estimate_pairs = zip(crude.estimates(variable), adjusted.estimates(variable), strict=True)
        for crude_estimate, adjusted_estimate in estimate_pairs:
            row = [adjusted_estimate.label]
            sides = (("crude", crude, crude_estimate), ("adjusted", adjusted, adjusted_estimate))
            for model, source, estimate in sides:
                row += [counts_text(source.fit), effect_text(estimate), p_text(estimate.p, named=False)]
                records.append({"model": model, **estimate_record(source, estimate)})
            rows.append(row)

    title = captions.with_filter(f"Crude and adjusted {fit.effect}s for {fit.outcome_text}", fit)
    terms = enumeration([*effect_labels(fit).values()])
    table = Table("adjusted", f"{title}. The adjusted model has the terms {terms}.", rows)

    crude_fits = [*crude_by_variable.values()]
    notes = [*_model_notes("Crude", crude_fits), *_model_notes("Adjusted", [adjusted])]
    notes.append("Counts are those of each whole model, not of a level.")
    content = Section(f"{title} (from result {adjusted.number})", [table], records, notes, warnings=[])
    return with_sources(content, [*crude_fits, adjusted])


def _model_notes(heading: str, sources: Sequence[ReportedFit]) -> list[str]:
    """Return a sentence for each kind of regression among the sources, with the numbers of their results."""
    numbers_by_model = dict[str, list[int]]()
    for source in sources:
        numbers_by_model.setdefault(captions.model_name(source.fit), []).append(source.number)
    return [f"{heading}: {model} ({results_text(numbers)})." for model, numbers in numbers_by_model.items()]
