"""The figure and table of Kaplan-Meier curves."""

from collections.abc import Iterator

from murmur.protocol.study_results import SurvivalCurves
from murmur.protocol.survival import error_text

from ..text.language import _, many
from . import captions
from .parts import INDENT, Figure, Record, Table, interval_text
from .survival_plot import at_risk_text, survival_plot


def survival_parts(result: SurvivalCurves) -> Iterator[Table | Figure]:
    """Yield the plot, and a table with a column for each curve: its events, its median, and its values at stated times.

    The last column has the largest possible distance of any curve from the exact estimate, because sites only share
    rounded counts on a grid of times.
    """
    caption = captions.survival_caption(result, _("Kaplan-Meier curves for {event}", event=result.outcome_text))
    caption = _(
        "{subject}. Steps are at the times of a fixed grid. Bands are pointwise 95 % confidence intervals, widened for "
        "the grid and the rounding of counts.",
        subject=caption,
    )
    yield Figure("curves", caption, survival_plot(result))

    curves = result.curves
    grouping = result.label(result.by) if result.by else ""
    event_counts = [f"{curve.events:,} / {curve.rows:,}" for curve in curves]
    medians = [_median_time_text(*curve.median, result.unit) for curve in curves]
    rows = [
        [grouping, *(curve.label for curve in curves), _("Largest error")],
        [_("Events / people"), *event_counts, ""],
        [_("Median time"), *medians, ""],
    ]
    if times := result.stated_times:
        empty_cells = [""] * (len(curves) + 1)
        rows.append([_("Without the event, % (95 % CI)"), *empty_cells])
        rows += [_survival_row(result, time) for time in times]
        rows.append([_("Number at risk"), *empty_cells])
        rows += [_at_risk_row(result, time) for time in times]
    subject = _("Kaplan-Meier estimates for {event}", event=result.outcome_text)
    yield Table("survival", captions.survival_caption(result, subject), rows)


def _survival_row(result: SurvivalCurves, time: float) -> list[str]:
    """Return each curve's percentage without the event at a time, then the largest error."""
    row = [_time_cell(result, time)]
    errors: list[float] = []
    for curve in result.curves:
        if point := curve.at(time):
            percentages = [f"{100 * share:.1f}" for share in (point.survival, point.low, point.high)]
            row.append(interval_text(*percentages))
            errors.append(point.error)
        else:
            row.append(_("too few at risk"))

    row.append(error_text(max(errors)) if errors else "–")
    return row


def _at_risk_row(result: SurvivalCurves, time: float) -> list[str]:
    return [_time_cell(result, time), *(at_risk_text(curve, time) for curve in result.curves), ""]


def _time_cell(result: SurvivalCurves, time: float) -> str:
    """Return a row's first cell, such as "90 days". If the plot is in years, whole years read "2 years (730 days)"."""
    text = result.time_text(time)
    year = result.year
    if year and time > 0 and time % year == 0:
        text = f"{many(int(time / year), 'year')} ({text})"
    return INDENT + text


def _median_time_text(low: float, high: float | None, unit: str) -> str:
    """Return the times between which the median is. If there is no upper one, it is only known to be above `low`."""
    times = f"> {low:g}" if high is None else _("between {low} and {high}", low=f"{low:g}", high=f"{high:g}")
    return f"{times} {unit}".rstrip()


def survival_records(result: SurvivalCurves) -> Iterator[Record]:
    """Yield a record for each point of each curve, with the bounds on the exact estimate."""
    for curve in result.curves:
        for point in curve.points:
            at_least, at_most = point.bounds
            fields = point.model_dump(exclude={"bounds"})
            yield {"group": curve.label, **fields, "exact_at_least": at_least, "exact_at_most": at_most}
