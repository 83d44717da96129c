"""Any result as tables, figures and sentences. Terminal, pages, notebooks and the report only format these."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from markupsafe import Markup

from murmur.protocol.families import LINEAR
from murmur.protocol.fit_checks import Performance
from murmur.protocol.study_results import (
    NOTES,
    RISK_TITLES,
    WARNINGS,
    ColumnSummary,
    Fit,
    Result,
    RiskFit,
    Summary,
    SurvivalCurves,
    p_text,
)

from ..charts.forest import forest
from ..text.language import _
from .figures import calibration_plot, flow_chart, survival_plot

INDENT = "  "  # before the first cell of a row that belongs to the one above
Record = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Table:
    """name: for its file. rows: as a paper prints them; the first is the header."""

    name: str
    caption: str
    rows: Sequence[Sequence[str]]


@dataclass(frozen=True, slots=True)
class Figure:
    """name: for its file."""

    name: str
    caption: str
    svg: Markup


@dataclass(frozen=True, slots=True)
class Section:
    """parts: in the order to show. records: the main table's numbers with all digits, a dictionary for each row."""

    title: str
    parts: Sequence[Table | Figure]
    records: Sequence[Record]
    notes: Sequence[str]
    warnings: Sequence[str]


def section(result: Result) -> Section:
    """What to show of a result, in the reader's language."""
    if isinstance(result, Summary):
        title = _("Characteristics by {group}", group=result.label(result.by)) if result.by else _("Characteristics")
        parts = [Table("table", title, [*_characteristics(result)])]
        records = [*_summary_records(result)]
    elif isinstance(result, SurvivalCurves):
        title = _("Kaplan-Meier curves: {formula}", formula=result.formula)
        parts = [*_survival(result)]
        records = [
            {"group": curve.label, **point.model_dump(exclude={"bounds"})}
            | dict(zip(("exact_at_least", "exact_at_most"), point.bounds, strict=True))
            for curve in result.curves
            for point in curve.points
        ]
    elif isinstance(result, Fit):
        title = result.formula
        parts = [*_regression(result)]
        records = [one.model_dump() for one in result.estimates]
    else:
        assert isinstance(result, RiskFit)
        shares = sorted(result.importance.items(), key=lambda one: -one[1])
        title = _(RISK_TITLES[result.kind])
        records = [{"column": name, "importance": n} for name, n in shares]
        rows = [[result.label(name), f"{share:.0%}"] for name, share in shares]
        parts = [Table("importance", result.target, [[_("Column"), _("Importance")], *rows])] if rows else []
        parts = [*parts, *_prediction({_("Held-out rows"): result.performance})]
    flow = [Figure("flow", _("Flow chart"), flow_chart(result))] if result.where else []
    notes = [(key in WARNINGS, _(NOTES[key], **values)) for key, values in result.note_values()]
    plain, warnings = ([note for warns, note in notes if warns == wanted] for wanted in (False, True))
    return Section(title, [*flow, *parts], records, plain, warnings)


def _characteristics(summary: Summary) -> Iterator[list[str]]:
    parts = [(_("All"), summary), *((group.label, group) for group in summary.groups)]
    compared = len(summary.groups) > 1
    yield [
        "",
        *(f"{label} (n\xa0=\xa0{part.rows:,})" for label, part in parts),
        *[_("Standardized difference")] * compared,
    ]
    for name, overall in summary.columns.items():
        columns = [part.columns[name] for _label, part in parts]
        difference = summary.differences.get(name)
        last = ["" if difference is None else f"{difference:.3f}"] * compared
        codes = summary.dictionary["columns"][name].get("categories", ())
        yield [summary.heading(name) + ", n (%)" * bool(codes), *[""] * len(parts), *last]
        lines = [(summary.label(name, code), [_share(one, code) for one in columns]) for code in codes] or [
            (_("Mean (SD)"), ["" if one.mean is None else "{} ({})".format(*one.moment_texts) for one in columns]),
            (_("Median (IQR)"), [_quartiles(one.quartiles) for one in columns]),
        ]
        if overall.known != summary.rows:
            known = [(one.known, part.rows) for one, (_label, part) in zip(columns, parts, strict=True)]
            lines.append((_("Missing"), [f"{rows - n:,}" if n else "" for n, rows in known]))
        for label, cells in lines:
            yield [INDENT + label, *(_signed(cell) or _("hidden") for cell in cells), *[""] * compared]


def _share(column: ColumnSummary, code: str) -> str:
    if (count := column.counts.get(code)) is None:
        return ""
    return f"{count:,} ({100 * count / column.known:.1f})" if column.known else f"{count:,}"


def _quartiles(values: Sequence[float]) -> str:
    return _interval(*(f"{values[at]:g}" for at in (1, 0, 2))) if values else ""


def _summary_records(summary: Summary) -> Iterator[Record]:
    for group, part in ((None, summary), *((group.label, group) for group in summary.groups)):
        for name, column in part.columns.items():
            for category, count in column.counts.items() or [(None, None)]:
                yield {
                    "group": group,
                    "column": name,
                    "category": category,
                    "rows": part.rows,
                    "known": column.known or None,
                    "count": count,
                    **column.model_dump(include={"mean", "deviation"}),
                    **dict(zip(("q1", "median", "q3"), column.quartiles or [None] * 3, strict=True)),
                    "difference": summary.differences.get(name),
                }


def _survival(result: SurvivalCurves) -> Iterator[Table | Figure]:
    caption = _("Kaplan-Meier curves for {event}, with 95 % confidence bands", event=result.target)
    yield Figure("curves", caption, survival_plot(result))
    curves = result.curves
    rows = [[result.by and result.label(result.by), *(curve.label for curve in curves)]]
    rows.append([_("Events / people"), *(f"{curve.events:,} / {curve.rows:,}" for curve in curves)])
    rows.append([_("Median time"), *(_median(*curve.median, result.unit) for curve in curves)])
    rows.append([_("Without the event, % (95 % CI)"), *[""] * len(curves)])
    errors = [_("Largest error"), "", "", ""]
    for time in result.times or result.ticks[1:]:
        points = [curve.at(time) for curve in curves]
        cells = [_interval(*(f"{100 * n:.1f}" for n in (p.survival, p.low, p.high))) if p else "–" for p in points]
        rows.append([f"{INDENT}{time:g} {result.unit}".rstrip(), *cells])
        errors.append(next((f"{math.ceil(1000 * n) / 10}" for n in sorted(p.error for p in points if p)[-1:]), "–"))
    yield Table("survival", result.target, [[*row, error] for row, error in zip(rows, errors, strict=True)])


def _median(low: float, high: float | None, unit: str) -> str:
    times = f"> {low:g}" if high is None else _("between {low} and {high}", low=f"{low:g}", high=f"{high:g}")
    return f"{times} {unit}".rstrip()


def _regression(fit: Fit) -> Iterator[Table | Figure]:
    shown = [one for one in fit.estimates if one.column or fit.family == LINEAR.name]
    effect = f"{fit.effect.capitalize()} (95 % CI)"
    rows = [[one.label, _signed(_interval(*one.effect_texts)), p_text(one.p, named=False)] for one in shown]
    if rows:
        yield Table("estimates", fit.target, [[_("Term"), effect, "p"], *rows])
    if any(one.column for one in shown):
        yield Figure("forest", fit.target, forest(fit, headed=False))
    labels = {one.term: one.label for one in fit.estimates}
    for name, caption, tests in (
        ("tests", _("Joint tests"), fit.tests),
        ("hazards", _("Tests of proportional hazards"), fit.proportional_hazards),
    ):
        if rows := [[labels.get(t.term, t.term), f"{t.chi2:.2f}", f"{t.df}", p_text(t.p, named=False)] for t in tests]:
            yield Table(name, caption, [[_("Term"), "χ²", "df", "p"], *rows])
    rows = [[_("Term"), _("Sites"), "I²", "τ²", "p", _("Random effects: {effect}", effect=effect)]]
    for one in fit.heterogeneity:
        interval = _signed(_interval(*fit.random_effect_texts(one)))
        cells = [f"{one.sites}", f"{one.i2:.0%}", f"{one.tau2:.2g}", p_text(one.p, named=False), interval]
        rows.append([labels.get(one.term, one.term), *cells])
    if fit.heterogeneity:
        yield Table("sites", _("Differences between sites"), rows)
    yield from _prediction({_("Fitted rows"): fit.performance, _("Each site left out"): fit.validation})


def _prediction(tests: Mapping[str, Performance | None]) -> Iterator[Table | Figure]:
    done = [(label, test) for label, test in tests.items() if test]
    rows = [["", "AUC (95 % CI)", _("Brier score"), _("Observed / expected")]]
    for label, test in done:
        rows.append(
            [label, _interval(*test.auc_texts.values()), f"{test.brier:.3f}", f"{test.observed_to_expected:.2f}"]
        )
    if done:
        yield Table("prediction", _("Prediction"), rows)
    for label, test in [(label, test) for label, test in done if len(test.calibration) > 2][-1:]:
        yield Figure("calibration", f"{_('Calibration')}: {label}", calibration_plot(test.calibration))


def _interval(value: str, low: str, high: str) -> str:
    return _("{value} ({low} to {high})", value=value, low=low, high=high)


def _signed(numbers: str) -> str:
    """With true minus signs, which spreadsheets don't take for a formula."""
    return numbers.replace("-", "−")
