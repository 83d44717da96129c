"""Any result as tables, figures and sentences. Terminal, pages, notebooks and the report only format these."""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from murmur.protocol.families import LINEAR
from murmur.protocol.fit_checks import JointTest, Performance
from murmur.protocol.study_results import (
    NOTES,
    WARNINGS,
    ColumnSummary,
    Estimate,
    Fit,
    Result,
    RiskFit,
    Summary,
    SurvivalCurves,
    p_text,
)
from murmur.protocol.study_results.texts import INTERNAL_WARNINGS, format_fixed

from ..charts.forest import forest
from ..text.language import _
from . import captions
from .alerts import alert_parts
from .figures import calibration_plot
from .flow_chart import flow_chart
from .parts import INDENT, Figure, Record, Section, Table, effect_text, interval_text, with_minus_signs
from .site_forest import site_parts
from .survival import survival_parts, survival_records
from .wording import term_labels


def section(result: Result) -> Section:
    """Return what to show of a study's result, in the reader's language. With a filter, a flow chart comes first."""
    if isinstance(result, Summary):
        parts = [Table("table", captions.summary_caption(result), [*_characteristics_rows(result)])]
        records = [*_summary_records(result)]
    elif isinstance(result, SurvivalCurves):
        parts = [*survival_parts(result)]
        records = [*survival_records(result)]
    elif isinstance(result, Fit):
        parts = [*_regression_parts(result)]
        records = [estimate.model_dump() for estimate in result.estimates]
    else:
        assert isinstance(result, RiskFit)
        parts = [*_risk_model_parts(result)]
        records = [{"column": name, "importance": share} for name, share in _by_importance(result)]

    if result.where:
        parts = [Figure("flow", captions.flow_caption(result), flow_chart(result)), *parts]

    notes: list[str] = []
    warnings: list[str] = []
    internal_warnings: list[str] = []
    for key, values in result.note_values():
        sentence = _(NOTES[key], **values)
        if key in WARNINGS:
            warnings.append(sentence)
        else:
            notes.append(sentence)
        if key in INTERNAL_WARNINGS:
            internal_warnings.append(sentence)

    if isinstance(result, Fit | SurvivalCurves):
        notes.append(_("Formula: {formula}.", formula=result.formula))
    return Section(captions.title(result), parts, records, notes, warnings, internal_warnings)


# Statistics


def _characteristics_rows(summary: Summary) -> Iterator[list[str]]:
    """Yield the rows of a paper's "Table 1", which has a column for all rows and one for each group.

    After the header, each of the study's columns has a heading and indented rows with its statistics. With several
    groups, a last column has the standardized difference between them, in the row of the heading.
    If tests were asked for, their p-values follow it.
    """
    labels = [_("All"), *(group.label for group in summary.groups)]
    groups = [summary, *summary.groups]
    compares_groups = len(summary.groups) > 1

    header = [""]
    header += [f"{label} (n\xa0=\xa0{group.rows:,})" for label, group in zip(labels, groups, strict=True)]
    if compares_groups:
        header.append(_("Standardized difference"))
    if summary.tests:
        header.append("p")
    yield header

    for name in summary.columns:
        heading = summary.heading(name)
        if _category_codes(summary, name):
            heading += ", n (%)"
        heading_row = [heading, *[""] * len(groups)]
        if compares_groups:
            difference = summary.differences.get(name)
            heading_row.append("" if difference is None else f"{difference:.3f}")
        if summary.tests:
            test = summary.tests[name]
            heading_row.append(p_text(test.p, named=False) if test else "–")
        yield heading_row

        for label, cells in _column_statistics(summary, name):
            row = [INDENT + label, *(with_minus_signs(cell) or _("suppressed") for cell in cells)]
            yield row + [""] * (len(header) - len(row))


def _column_statistics(summary: Summary, name: str) -> Iterator[tuple[str, list[str]]]:
    """Yield a label and cells for each of a column's categories, or for its mean and its median.

    The cells are for all rows and then for each group, and are empty if they are suppressed. The missing values come
    last, unless the column is known to have none. Padding also leaves out people who have a value, so a padded table
    has the number of values instead.
    """
    groups = [summary, *summary.groups]
    columns = [group.columns[name] for group in groups]

    if codes := _category_codes(summary, name):
        for code in codes:
            yield summary.label(name, code), [_count_and_percent(column, code) for column in columns]
    else:
        yield _("Mean (SD)"), [*_means_and_sds(columns)]
        yield _("Median (IQR)"), [*_medians_and_iqrs(columns)]

    if summary.columns[name].known == summary.rows:
        return
    if summary.padded:
        yield _("Values analysed"), [f"{column.known:,}" if column.known else "" for column in columns]
    else:
        yield _("Missing"), [_missing_count(group.columns[name], group.rows) for group in groups]


def _category_codes(summary: Summary, name: str) -> Sequence[str]:
    if name not in summary.derived:
        return summary.dictionary["columns"][name].get("categories", ())
    # A factor has a level for each whole number in its range.
    return [code for code in summary.derived[name]["categories"] if summary.columns[name].counts.get(code) != 0]


def _count_and_percent(column: ColumnSummary, code: str) -> str:
    """Return a category's count, with its percentage of the known values if their number is published."""
    count = column.counts.get(code)
    if count is None:
        return ""
    if not column.known:
        return f"{count:,}"
    return f"{count:,} ({100 * count / column.known:.1f})"


def _means_and_sds(columns: Sequence[ColumnSummary]) -> Iterator[str]:
    """Yield the cells of one row, all with the same decimals. A suppressed cell is empty."""
    decimals = max((column.moment_decimals for column in columns if column.mean is not None), default=0)
    for column in columns:
        if column.mean is None or column.deviation is None:
            yield ""
        else:
            yield f"{format_fixed(column.mean, decimals)} ({format_fixed(column.deviation, decimals)})"


def _medians_and_iqrs(columns: Sequence[ColumnSummary]) -> Iterator[str]:
    """Yield the cells of one row, all with the same decimals. A suppressed cell is empty."""
    decimals = max((column.quartile_decimals for column in columns if column.quartiles), default=0)
    for column in columns:
        if column.quartiles:
            lower, median, upper = (format_fixed(quartile, decimals) for quartile in column.quartiles)
            yield interval_text(median, lower, upper)
        else:
            yield ""


def _missing_count(column: ColumnSummary, rows: int) -> str:
    return f"{rows - column.known:,}" if column.known else ""


def _summary_records(summary: Summary) -> Iterator[Record]:
    """Yield a record for each numeric column and each category of the others: for all rows, then for each group.

    All records have the same keys. A value is None if it is suppressed or does not apply.
    """
    labelled_groups = [(None, summary), *((group.label, group) for group in summary.groups)]
    for group_label, group in labelled_groups:
        for name, column in group.columns.items():
            counts = column.counts.items() or [(None, None)]  # a number has one record, without a category
            q1, median, q3 = column.quartiles or (None, None, None)
            for category, count in counts:
                record = {
                    "group": group_label,
                    "column": name,
                    "category": category,
                    "rows": group.rows,
                    # The number of rows that have a value.
                    "known": column.known or None,
                    "count": count,
                    **column.model_dump(include={"mean", "deviation"}),
                    "q1": q1,
                    "median": median,
                    "q3": q3,
                    "difference": summary.differences.get(name),
                }
                if summary.tests:
                    test = summary.tests[name]
                    record |= {"test": test and test.test, "p": test and test.p}
                yield record


# Regressions and risk models


class _Measured(NamedTuple):
    """A row of the table of predictive performance. It is left out if the performance was not measured."""

    label: str
    performance: Performance | None
    within_sites: bool


def _regression_parts(fit: Fit) -> Iterator[Table | Figure]:
    """Yield a regression's table of estimates and its forest plot, then a table for each check that it has."""
    effect_heading = f"{fit.effect.capitalize()} (95 % CI)"
    caption = captions.effects_caption(fit)
    if rows := _estimate_rows(fit):
        counts_heading = [_("Events/n")] if fit.level_counts else []
        yield Table("estimates", caption, [[_("Term"), *counts_heading, effect_heading, "p"], *rows])
    if fit.terms_with_references():
        yield Figure("forest", _("Forest plot. {caption}", caption=caption), forest(fit, headed=False))

    labels = term_labels(fit)
    if fit.tests:
        caption = captions.model_caption(fit, _("Joint Wald tests"))
        yield Table("tests", caption, _test_rows(fit.tests, labels))
    if fit.proportional_hazards:
        caption = captions.model_caption(fit, _("Tests of proportional hazards"))
        yield Table("hazards", caption, _test_rows(fit.proportional_hazards, labels))
    if fit.heterogeneity:
        caption = captions.model_caption(fit, _("Heterogeneity between sites"))
        yield Table("sites", caption, _heterogeneity_rows(fit, labels, effect_heading))
    yield from site_parts(fit)

    apparent = _Measured(_("Apparent"), fit.performance, within_sites=fit.site_effects)
    validated = _Measured(_("Leave-one-site-out"), fit.validation, within_sites=True)
    yield from _prediction_parts(fit, [apparent, validated])


def _estimate_rows(fit: Fit) -> list[list[str]]:
    """Return a row for each estimate and each reference level. Only a linear regression shows its intercept."""
    terms = fit.terms_with_references()
    if fit.family == LINEAR.name:
        intercepts = [estimate for estimate in fit.estimates if not estimate.column]
        terms = [*(intercept.model_copy(update={"label": _("Intercept")}) for intercept in intercepts), *terms]

    rows: list[list[str]] = []
    for term in terms:
        counts = [fit.events_text(term)] if fit.level_counts else []
        if isinstance(term, Estimate):
            rows.append([term.label, *counts, effect_text(term), p_text(term.p, named=False)])
        else:
            rows.append([term.label, *counts, _("Reference"), ""])
    return rows


def _test_rows(tests: Sequence[JointTest], labels: Mapping[str, str]) -> list[list[str]]:
    rows = [[_("Term"), "χ²", "df", "p"]]
    for test in tests:
        label = labels.get(test.term, test.term)
        rows.append([label, f"{test.chi2:.2f}", f"{test.df}", p_text(test.p, named=False)])
    return rows


def _heterogeneity_rows(fit: Fit, labels: Mapping[str, str], effect_heading: str) -> list[list[str]]:
    """Return a header, and for each term how its estimate differs between sites, with the random-effects estimate."""
    rows = [[_("Term"), _("Sites"), "I²", "τ²", "p", _("Random effects: {effect}", effect=effect_heading)]]
    for heterogeneity in fit.heterogeneity:
        row = [
            labels.get(heterogeneity.term, heterogeneity.term),
            f"{heterogeneity.sites}",
            f"{heterogeneity.i2:.0%}",
            f"{heterogeneity.tau2:.2g}",
            p_text(heterogeneity.p, named=False),
            with_minus_signs(interval_text(*fit.random_effect_texts(heterogeneity))),
        ]
        rows.append(row)
    return rows


def _risk_model_parts(result: RiskFit) -> Iterator[Table | Figure]:
    """Yield the columns' importance, if the model has one, and its performance on the held-out rows."""
    if result.importance:
        rows = [[result.label(name), f"{share:.0%}"] for name, share in _by_importance(result)]
        caption = captions.model_caption(result, _("Importance of the predictors"))
        yield Table("importance", caption, [[_("Column"), _("Importance")], *rows])
    yield from _prediction_parts(result, [_Measured(_("Held-out rows"), result.performance, within_sites=False)])


def _by_importance(result: RiskFit) -> list[tuple[str, float]]:
    """Return each column's name and its share of the importance, the largest first."""
    return sorted(result.importance.items(), key=lambda name_and_share: -name_and_share[1])


def _prediction_parts(model: Fit | RiskFit, measurements: Sequence[_Measured]) -> Iterator[Table | Figure]:
    """Yield a table of how well a model predicts, and one calibration plot.

    The plot needs at least three risk groups. A regression has them for its own rows, a risk model for held-out ones.
    An AUC pooled over sites can't be compared with one within sites, so each kind has its own column.
    """
    measured = [(label, performance, within) for label, performance, within in measurements if performance]
    if not measured:
        return

    auc_headings = {
        within_sites: _("AUC within sites (95 % CI)") if within_sites else _("AUC pooled over sites (95 % CI)")
        for _label, _performance, within_sites in measured
    }
    rows = [["", *auc_headings.values(), _("Brier score"), _("Observed / expected")]]
    for label, performance, within_sites in measured:
        auc = interval_text(*performance.auc_texts.values())
        auc_cells = [auc if column == within_sites else "–" for column in auc_headings]
        rows.append([label, *auc_cells, f"{performance.brier:.3f}", f"{performance.observed_to_expected:.2f}"])
    yield Table("prediction", captions.model_caption(model, _("Predictive performance")), rows)

    if model.alerts:
        yield from alert_parts([("", model.alerts)], lambda subject: captions.model_caption(model, subject))

    groups = model.performance.calibration if model.performance else []
    if len(groups) > 2:
        subject = _("Apparent calibration") if isinstance(model, Fit) else _("Calibration in held-out rows")
        has_intervals = not model.has_repeated_rows
        caption = captions.calibration_caption(captions.model_caption(model, subject), has_intervals=has_intervals)
        yield Figure("calibration", caption, calibration_plot(groups, intervals=has_intervals))
