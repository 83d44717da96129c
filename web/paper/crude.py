"""A paper's "Table 2": the crude estimate of each column, in one table and one forest plot. It is only in English."""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass

from murmur.protocol.study_results import NOTES, WARNINGS, Estimate, Fit, p_text
from murmur.protocol.study_results.texts import INTERNAL_WARNINGS, SUPPRESSED

from . import captions
from .combined import counts_heading, counts_text
from .parts import INDENT, Figure, Record, Section, Table, effect_text
from .subgroup_plot import SubgroupRow, subgroup_plot
from .unanswered import DASH, Unanswered, reason_sentences
from .wording import effect_labels

# The table shows the counts and the reference levels, and says nothing about how well a column predicts.
_OMITTED_NOTES = (
    *("rows", "event", "references", "missing", "repeated", "empty_sites"),
    *("performance", "hidden_performance", "auc_error", "auc_weights", "validation", "concordance"),
    *("average_precision", "thresholds", "unreached"),
)
_LISTS = ("terms", "columns", "categories")  # the values of notes that name what they are about
_NO_SITE_CHECK = "The estimates for {columns} could not be compared with ones that allow for differences between sites."
_UNCOUNTED = "Counts are suppressed where they would reveal a suppressed number of missing values."


@dataclass(frozen=True, slots=True)
class CrudeEstimates:
    """For each column, the regression of one outcome on that column alone, or why there is none.

    Attributes:
        columns: The regressions, and the reasons.
        uncounted: The formulas of those whose rows and events would reveal a suppressed number of missing values.
    """

    columns: Sequence[Fit | Unanswered]
    uncounted: Collection[str] = ()

    @property
    def fits(self) -> list[Fit]:
        return [column for column in self.columns if isinstance(column, Fit)]

    @property
    def unanswered(self) -> list[Unanswered]:
        return [column for column in self.columns if isinstance(column, Unanswered)]


def crude_section(crude: CrudeEstimates) -> Section:
    """Return the table, in which a column without an estimate has dashes, and the plot. The notes give the reasons."""
    reasons = reason_sentences(crude.unanswered)
    if not crude.fits:
        return Section("Crude estimates", parts=[], records=[], notes=[], warnings=reasons)

    fit = crude.fits[0]
    title = captions.with_filter(f"Crude {fit.effect}s for {fit.outcome_text}", fit)
    caption = f"{title}: a separate {captions.model_name(fit)} for each column, on the rows that have its value"
    header = ["Term", counts_heading(fit), f"{fit.effect.capitalize()} (95\xa0%\xa0CI)", "p"]
    rows = [row for column in crude.columns for row in _rows(column, crude.uncounted)]

    parts: list[Table | Figure] = [Table("crude", caption, [header, *(row.cells for row in rows)])]
    if sum(bool(row.estimate) for row in rows) > 1:
        plot = subgroup_plot(header, rows, title="Forest plot of crude estimates", has_overall=False)
        parts.append(Figure("forest", f"Forest plot. {caption}", plot))

    notes = [*reasons, _UNCOUNTED] if crude.uncounted else [*reasons]
    warnings: list[str] = []
    internal_warnings: list[str] = []
    for key, sentence in _merged_notes(crude.fits):
        (warnings if key in WARNINGS else notes).append(sentence)
        if key in INTERNAL_WARNINGS:
            internal_warnings.append(sentence)
    return Section(title, parts, [*_records(crude)], notes, warnings, internal_warnings)


def _rows(column: Fit | Unanswered, uncounted: Collection[str]) -> Iterator[SubgroupRow]:
    """Yield one row for a number or a yes/no column, and otherwise a heading and a row for each level."""
    if isinstance(column, Unanswered):
        yield SubgroupRow([column.subject, DASH, DASH, DASH], None)
        return

    has_counts = column.formula not in uncounted
    counts = counts_text(column) if has_counts else SUPPRESSED

    terms = column.terms_with_references()
    estimates = [term for term in terms if isinstance(term, Estimate)]
    if len(estimates) == 1 and set(column.references.values()) <= {"no"}:
        yield _estimate_row(estimates[0].label, counts, estimates[0])
        return

    heading = _column_label(column)
    yield SubgroupRow([heading, counts, "", ""], None)
    for term in terms:
        level = INDENT + term.label.removeprefix(f"{heading}: ")
        level_counts = column.events_text(term) if has_counts else ""
        if isinstance(term, Estimate):
            yield _estimate_row(level, level_counts, term)
        else:
            yield SubgroupRow([level, level_counts, "Reference", ""], None)


def _estimate_row(label: str, counts: str, estimate: Estimate) -> SubgroupRow:
    return SubgroupRow([label, counts, effect_text(estimate), p_text(estimate.p, named=False)], estimate)


def _column_label(fit: Fit) -> str:
    return ", ".join(effect_labels(fit).values())


def _records(crude: CrudeEstimates) -> Iterator[Record]:
    for fit in crude.fits:
        counts = fit.model_dump(include={"rows", "events"})
        if fit.formula in crude.uncounted:
            counts = dict.fromkeys(counts)
        yield from ({**counts, **estimate.model_dump()} for estimate in fit.estimates if estimate.column)


def _merged_notes(fits: Sequence[Fit]) -> Iterator[tuple[str, str]]:
    """Yield the key and the sentence of each note once, with the columns that have it unless all do."""
    lists_by_note = dict[tuple[str, str], list[str]]()
    columns_by_note = dict[tuple[str, str], list[str]]()
    for fit in fits:
        for key, values in fit.note_values():
            if key in _OMITTED_NOTES:
                continue
            if len(values) == 1 and (name := next(iter(values))) in _LISTS:
                lists_by_note.setdefault((key, name), []).append(values[name])
            else:
                columns_by_note.setdefault((key, NOTES[key].format(**values)), []).append(_column_label(fit))

    for (key, name), items in lists_by_note.items():
        yield key, NOTES[key].format(**{name: "; ".join(dict.fromkeys(items))})
    for (key, sentence), columns in columns_by_note.items():
        if key == "no_site_check":
            yield key, _NO_SITE_CHECK.format(columns=", ".join(columns))
        elif len(columns) < len(fits):
            yield key, f"{', '.join(columns)}: {sentence}"
        else:
            yield key, sentence
