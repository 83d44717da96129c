"""How well alerts find an outcome: a table of thresholds, and a precision-recall plot."""

from collections.abc import Callable, Iterator, Sequence

from markupsafe import Markup

from murmur.protocol.fit_checks import AlertTarget, PrecisionRecall

from ..text.language import _
from .drawing import COLOURS, DASHES, LINE_HEIGHT, SMALL_WIDTH, polyline, stroke, svg_file, text_at
from .figures import (
    SQUARE_BOTTOM,
    SQUARE_FIGURE_HEIGHT,
    SQUARE_LEFT,
    SQUARE_SIDE,
    SQUARE_TOP,
    square_ticks,
    square_titles,
)
from .parts import Figure, Table


def alert_parts(
    models: Sequence[tuple[str, PrecisionRecall]], caption_of: Callable[[str], str] = str
) -> Iterator[Table | Figure]:
    """Yield the first model's thresholds and the plot of all models, unless too few examples leave them empty.

    Args:
        models: Each model's name and its figures, on the same examples. A single model needs no name.
        caption_of: Completes a caption from its subject, for a report that has several models.
    """
    _name, first = models[0]
    if first.points:
        yield threshold_table(first, caption_of)
    if first.curve:
        subject = caption_of(_("Precision-recall curve"))
        caption = _("{subject}. The grey line is the share of events, which guessing would reach.", subject=subject)
        yield Figure("precision-recall", caption, _precision_recall_plot(models))


def threshold_table(figures: PrecisionRecall, caption_of: Callable[[str], str] = str) -> Table:
    """Return a row for each threshold, and one with dashes for each target that no threshold meets."""
    header = [_("Target"), _("Alert from risk"), _("Alert rate"), _("Sensitivity"), _("Specificity"), _("Precision")]
    rows = [header]
    for target in figures.unreached:
        rows.append([_target_text(target), *["–"] * (len(header) - 1)])
    for point in figures.points:
        shares = (point.alert_rate, point.recall, point.specificity, point.precision)
        rows.append([_target_text(point.target), str(point.threshold), *map(_percent_text, shares)])
    return Table("thresholds", caption_of(_("Alert thresholds")), rows)


def _target_text(target: AlertTarget) -> str:
    percent = f"{100 * target.value:g}%"
    if target.measure == "alert_rate":
        return _("Alert rate ≤ {percent}", percent=percent)
    return _("Specificity ≥ {percent}", percent=percent)


def _percent_text(share: float) -> str:
    """Format a share with one decimal, or with two if it is within 1 % of none or all, as rare alerts are."""
    is_extreme = 0 < min(share, 1 - share) < 0.01
    return f"{share:.2%}" if is_extreme else f"{share:.1%}"


def _precision_recall_plot(models: Sequence[tuple[str, PrecisionRecall]]) -> Markup:
    """Draw each model's curve as steps, with a legend below for those that have a name."""
    _name, first = models[0]
    guessing_y = SQUARE_BOTTOM - SQUARE_SIDE * first.event_share
    parts = [
        stroke(f"M{SQUARE_LEFT} {SQUARE_TOP}v{SQUARE_SIDE}h{SQUARE_SIDE}"),
        stroke(f"M{SQUARE_LEFT} {guessing_y:.1f}h{SQUARE_SIDE}", "#777777", dashes="4 3"),
    ]
    for percent in range(0, 101, 20):
        parts += square_ticks(SQUARE_SIDE / 100 * percent, f"{percent}")

    for index, (name, figures) in enumerate(models):
        corners = _corners(figures.curve)
        commands = polyline((SQUARE_LEFT + SQUARE_SIDE * x, SQUARE_BOTTOM - SQUARE_SIDE * y) for x, y in corners)
        if name:
            legend_y = SQUARE_FIGURE_HEIGHT + 12 + LINE_HEIGHT * index
            commands += f"M{SQUARE_LEFT} {legend_y - 4}h24"  # a sample of the line in the legend
            parts.append(text_at(SQUARE_LEFT + 30, legend_y, name))
        parts.append(stroke(commands, COLOURS[index], width=1.8, dashes=DASHES[index]))

    parts += square_titles(_("Sensitivity (recall), %"), _("Precision, %"))
    legend_lines = sum(1 for name, _figures in models if name)
    height = SQUARE_FIGURE_HEIGHT + LINE_HEIGHT * legend_lines
    return svg_file(_("Precision-recall curve"), SMALL_WIDTH, height, parts)


def _corners(curve: Sequence[tuple[float, float]]) -> Iterator[tuple[float, float]]:
    """Yield the corners of steps in which each point's precision holds from the previous recall to its own."""
    previous_recall = 0.0
    for recall, precision in curve:
        yield previous_recall, precision
        yield recall, precision
        previous_recall = recall
