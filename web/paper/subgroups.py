"""A variable's effect in subgroups, with tests of interaction, from the regressions that a report already has.

The *overall* model is `y ~ exposure + …`. A *modifier* divides its rows into subgroups. For each modifier, the report
needs the overall model with `exposure * modifier`, and the overall model within the modifier's levels.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from murmur.protocol.formula_syntax import Node
from murmur.protocol.study_results import Estimate, p_text
from murmur.protocol.study_results.texts import SUPPRESSED

from . import captions
from .combined import counts_heading, counts_text, estimate_record, results_text, with_marks, with_sources
from .comparable import Conditions, ReportedFit, level_filters
from .parts import INDENT, Figure, Record, Section, Table, effect_text
from .subgroup_plot import SubgroupRow, subgroup_plot
from .wording import effect_labels, enumeration

NOT_ESTIMATED = "not estimated"


@dataclass(frozen=True, kw_only=True, slots=True)
class _Modifier:
    """A variable that divides the rows into subgroups.

    Attributes:
        label: Its label.
        interaction: The model with the interaction.
        p: The p-value of the interaction.
        subgroups: The model within each level, by the level's label; None if the report has none.
    """

    label: str
    interaction: ReportedFit
    p: float
    subgroups: dict[str, ReportedFit | None]

    def leaves_few_people(self, overall: ReportedFit) -> bool:
        """Return whether the overall counts minus those of the subgroups describe too few people."""
        fits = [subgroup.fit for subgroup in self.subgroups.values() if subgroup]
        if any(fit.rounded_to for fit in fits):
            return False

        other_rows = overall.fit.rows - sum(fit.rows for fit in fits)
        # This is a lower bound: a person can be in several subgroups, and the overall count may be rounded down.
        other_people = (overall.fit.people or overall.fit.rows) - sum(fit.people or fit.rows for fit in fits)
        may_differ = other_rows != 0 or overall.fit.rounded_to > 0
        return may_differ and other_people < overall.fit.min_people


def subgroup_sections(fits: Sequence[ReportedFit]) -> list[Section]:
    """Return a section for each regression and variable whose effect the report also has in subgroups."""
    sections: list[Section] = []
    for overall in fits:
        for exposure in overall.plain_variables:
            if modifiers := [*_modifiers(fits, overall, exposure)]:
                sections.append(_section(overall, exposure, modifiers))
    return sections


def _modifiers(fits: Sequence[ReportedFit], overall: ReportedFit, exposure: Node) -> Iterator[_Modifier]:
    """Yield each variable that has an interaction with the exposure, and a model within at least one of its levels."""
    alike = [
        other
        for other in fits
        if (other.scale, other.splines) == (overall.scale, overall.splines)
        and other.compares_within_sites == overall.compares_within_sites
    ]
    for interaction in alike:
        modifier = _added_modifier(interaction, overall, exposure)
        if modifier is None:
            continue

        # Within a subgroup the modifier is constant, so it is no term.
        subgroup_effects = overall.columns.keys() - {frozenset([modifier])}
        fit_by_filter: dict[Conditions, ReportedFit] = {
            other.conditions: other
            for other in alike
            if other.columns.keys() == subgroup_effects and other.contrasts(exposure) == overall.contrasts(exposure)
        }

        name = interaction.column(modifier)
        subgroups: dict[str, ReportedFit | None] = {}
        for code, filters in level_filters(interaction.fit, name).items():
            candidates = (fit_by_filter.get(overall.conditions | conditions) for conditions in filters)
            subgroups[interaction.fit.label(name, code)] = next(filter(None, candidates), None)

        if any(subgroups.values()):
            p = _interaction_p(interaction, exposure, modifier)
            yield _Modifier(label=interaction.fit.label(name), interaction=interaction, p=p, subgroups=subgroups)


def _added_modifier(model: ReportedFit, overall: ReportedFit, exposure: Node) -> Node | None:
    """Return the modifier if the model is the overall one with `exposure * modifier`, for the same rows."""
    if model.conditions != overall.conditions:
        return None
    for variable in {variable for effect in model.columns for variable in effect} - {exposure}:
        added_effects = {frozenset([variable]), frozenset([exposure, variable])}
        if model.columns.keys() == overall.columns.keys() | added_effects:
            return variable
    return None


def _interaction_p(model: ReportedFit, exposure: Node, modifier: Node) -> float:
    """Return the p-value of an interaction: that of its joint test, or else of its only coefficient."""
    column = model.columns[frozenset([exposure, modifier])]
    if joint_tests := [test for test in model.fit.tests if test.term == column]:
        return joint_tests[0].p
    (estimate,) = (estimate for estimate in model.fit.estimates if estimate.column == column)
    return estimate.p


def _section(overall: ReportedFit, exposure: Node, modifiers: Sequence[_Modifier]) -> Section:
    """Return a forest plot and a table for each of the exposure's estimates."""
    fit = overall.fit
    column = overall.column(exposure)
    header = ["Subgroup", counts_heading(fit), f"{fit.effect.capitalize()} (95\xa0%\xa0CI)", "p for interaction"]

    parts: list[Table | Figure] = []
    records: list[Record] = []
    estimates = overall.estimates(exposure)
    for index, estimate in enumerate(estimates):
        rows = [*_rows(overall, exposure, index, modifiers)]
        caption = _caption(overall, estimate)
        if len(estimates) > 1:
            caption += f" Counts and tests of interaction cover all levels of {fit.label(column)}, not only these two."
        name = "subgroups" if len(estimates) == 1 else f"subgroups-{index + 1}"
        parts.append(Figure(name, f"Forest plot. {caption}", subgroup_plot(header, rows)))
        parts.append(Table(name, caption, [header, *(row.cells for row in rows)]))
        records += _records(overall, exposure, index, modifiers)

    subgroups = [subgroup for modifier in modifiers for subgroup in modifier.subgroups.values()]
    subgroup_fits = [*filter(None, subgroups)]
    interactions = [modifier.interaction for modifier in modifiers]
    notes = [
        f"Overall: {results_text([overall.number])}.",
        f"Subgroups: {results_text(source.number for source in subgroup_fits)}.",
        *(_interaction_note(modifier) for modifier in modifiers),
    ]
    if None in subgroups:
        notes.append(f"A subgroup is “{NOT_ESTIMATED}” if the report has no matching regression for it.")

    warnings = [
        f"The subgroups of {modifier.label} may differ from the overall model by fewer than {fit.min_people} "
        "people, whose outcomes follow from the counts. Publish this section's table and plot, which suppress those "
        "counts, but not the subgroups' own results."
        for modifier in modifiers
        if modifier.leaves_few_people(overall)
    ]

    title = captions.with_filter(f"Subgroups: {fit.outcome_text} by {fit.label(column)}", fit)
    content = Section(f"{title} (from result {overall.number})", parts, records, notes, warnings, warnings)
    return with_sources(content, [overall, *interactions, *subgroup_fits])


def _rows(overall: ReportedFit, exposure: Node, index: int, modifiers: Sequence[_Modifier]) -> Iterator[SubgroupRow]:
    """Yield a heading for each modifier, a row for each of its levels, and last the overall estimate.

    `index` chooses one of the exposure's estimates.
    """

    def estimate_row(label: str, source: ReportedFit, *, hides_counts: bool = False) -> SubgroupRow:
        estimate = source.estimates(exposure)[index]
        counts = with_marks(SUPPRESSED, source.fit) if hides_counts else counts_text(source.fit)
        return SubgroupRow([label, counts, effect_text(estimate), ""], estimate)

    for modifier in modifiers:
        p = with_marks(p_text(modifier.p, named=False), modifier.interaction.fit)
        yield SubgroupRow([modifier.label, "", "", p], None)
        for level, subgroup in modifier.subgroups.items():
            if subgroup:
                yield estimate_row(INDENT + level, subgroup, hides_counts=modifier.leaves_few_people(overall))
            else:
                yield SubgroupRow([INDENT + level, "", NOT_ESTIMATED, ""], None)
    yield estimate_row("Overall", overall)


def _records(overall: ReportedFit, exposure: Node, index: int, modifiers: Sequence[_Modifier]) -> Iterator[Record]:
    for modifier in modifiers:
        for level, subgroup in modifier.subgroups.items():
            if subgroup:
                place = {"variable": modifier.label, "subgroup": level, "interaction_p": modifier.p}
                record = place | estimate_record(subgroup, subgroup.estimates(exposure)[index])
                yield record | {"rows": None, "events": None} if modifier.leaves_few_people(overall) else record
    place = dict.fromkeys(("variable", "subgroup", "interaction_p"))
    yield place | estimate_record(overall, overall.estimates(exposure)[index])


def _caption(overall: ReportedFit, estimate: Estimate) -> str:
    """Return what the estimates compare, their model, and what they are adjusted for."""
    fit = overall.fit
    comparison = estimate.label
    if reference := fit.references.get(estimate.column):
        comparison += f" versus {fit.label(estimate.column, reference)}"

    subject = f"{fit.effect.capitalize()}s for {fit.outcome_text} in subgroups ({comparison})"
    covariates = [label for column, label in effect_labels(fit).items() if column != estimate.column]
    adjustment = f" Adjusted for {enumeration(covariates)}." if covariates else ""
    return f"{captions.regression_caption(fit, subject)}.{adjustment}"


def _interaction_note(modifier: _Modifier) -> str:
    model = modifier.interaction
    return f"Interaction with {modifier.label}: result {model.number} (n\xa0=\xa0{model.fit.rows:,})."
