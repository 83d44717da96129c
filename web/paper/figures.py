"""Figures for print as SVG: Kaplan-Meier curves, calibration, ROC curves, forest plots and flow charts.

Lines differ in their dashes as well as their colours, for black and white. Positions are in pixels from the top left.
In a path, M moves to a point, and L, H and V draw a line, a horizontal line and a vertical line. Lowercase commands
are relative to the current point.
"""

from __future__ import annotations

import math
import textwrap
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from markupsafe import Markup

from murmur.protocol.evaluation.intervals import wilson_interval
from murmur.protocol.evaluation.results import Estimate
from murmur.protocol.fit_checks import RiskGroup
from murmur.protocol.study_results import Result, Summary, SurvivalCurves, p_text
from murmur.protocol.survival import Curve

from ..svg import axis
from ..text.language import _

WIDTH = 680  # of a wide figure
SMALL_WIDTH = 370  # of a small one
LINE_HEIGHT = 18  # of text
CHARACTER_WIDTH = 7  # of a typical letter
COLOURS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#000000", "#e69f00", "#56b4e9", "#777777")  # Okabe and Ito
DASHES = ("none", "7 3", "2 3", "9 3 2 3")

# The square plot of calibration and ROC curves.
SQUARE_LEFT = 70
SQUARE_TOP = 14
SQUARE_SIDE = 280
SQUARE_BOTTOM = SQUARE_TOP + SQUARE_SIDE
SQUARE_FIGURE_HEIGHT = 346  # with the axis below the plot, but without a legend

FLOW_MIDDLE = 200  # the x of a flow chart's main column of boxes


@dataclass(frozen=True, kw_only=True, slots=True)
class _SurvivalAxes:
    """The position and the scales of a Kaplan-Meier plot.

    Attributes:
        left: The x of time 0. The groups' names for the numbers at risk must fit to its left.
        last_time: The time at the right end.
        lowest_share: The share without the event at the bottom. The top is always 1.
        share_step: The distance between two ticks of the shares.
        top: The y of the share 1.
        bottom: The y of `lowest_share`.
    """

    left: int
    last_time: float
    lowest_share: float
    share_step: float
    top: int = 14
    bottom: int = 314

    def x(self, time: float) -> float:
        return self.left + (WIDTH - 140) * time / self.last_time

    def y(self, share: float) -> float:
        return self.bottom - (self.bottom - self.top) * (share - self.lowest_share) / (1 - self.lowest_share)

    def path_through(self, points: Iterable[tuple[float, float]]) -> str:
        """Return the commands for straight lines through pairs of a time and a share."""
        return _polyline((self.x(time), self.y(share)) for time, share in points)


def survival_plot(result: SurvivalCurves) -> Markup:
    """Draw Kaplan-Meier curves with their 95 % confidence bands, and the numbers at risk below them."""
    axes = _fit_survival_axes(result)
    ticks = result.ticks
    parts = _draw_survival_axes(result, axes, ticks)

    heading = _("Number at risk")
    # `by` is the column that divides the rows into groups.
    if result.by:
        heading += f" ({result.label(result.by)})"
    parts.append(_text(8, axes.bottom + 72, heading, bold=True))
    if result.log_rank:
        test_text = _("Stratified log-rank test: {p}", p=p_text(result.log_rank.p))
        parts.append(_text(axes.x(axes.last_time), axes.top + 14, test_text, "end"))

    for index, curve in enumerate(result.curves):
        band = _confidence_band(curve, axes, COLOURS[index])
        parts.insert(0, band)  # behind everything else
        parts += _draw_curve(curve, index, axes, ticks)

    height = axes.bottom + 88 + LINE_HEIGHT * len(result.curves)
    return _svg(result.formula, axes.left + WIDTH - 110, height, parts)


def calibration_plot(groups: Sequence[RiskGroup], *, intervals: bool = False) -> Markup:
    """Draw each group's observed risk against its predicted risk, with the diagonal on which they are equal.

    Args:
        groups: The groups by predicted risk.
        intervals: Whether to add the 95 % interval of each observed risk. It treats the rows as independent.
    """
    bars = [(group.expected, *wilson_interval(group.observed, group.rows)) for group in groups if intervals]
    highest_risk = max(max(group.expected, group.observed) for group in groups)
    highest_risk = max([highest_risk, *(high for _expected, _low, high in bars)])
    ticks, _decimals = axis(low=0, high=highest_risk, target_steps=5)
    pixels_per_unit = SQUARE_SIDE / ticks[-1]

    parts = _square_frame()
    for tick in ticks:
        parts += _square_ticks(tick * pixels_per_unit, f"{100 * tick:.3g}")
    for expected, low, high in bars:
        x = SQUARE_LEFT + expected * pixels_per_unit
        ends = [(x, SQUARE_BOTTOM - risk * pixels_per_unit) for risk in (low, high)]
        parts.append(_path(_polyline(ends), COLOURS[0], width=1.2))
    for group in groups:
        x = SQUARE_LEFT + group.expected * pixels_per_unit
        y = SQUARE_BOTTOM - group.observed * pixels_per_unit
        parts.append(Markup('<circle cx="{:.1f}" cy="{:.1f}" r="4" fill="{}"/>').format(x, y, COLOURS[0]))
    parts += _square_titles(_("Predicted risk, %"), _("Observed risk, %"))
    return _svg(_("Calibration"), SMALL_WIDTH, SQUARE_FIGURE_HEIGHT, parts)


def roc_plot(curves: Sequence[tuple[str, Sequence[tuple[float, float]]]]) -> Markup:
    """Draw ROC curves with a legend below them, and the diagonal of a model that guesses.

    Args:
        curves: Each curve's name and its points (1 - specificity, sensitivity). An empty name is not in the legend.
    """
    parts = _square_frame()
    for percent in range(0, 101, 20):
        parts += _square_ticks(SQUARE_SIDE / 100 * percent, f"{percent}")

    for index, (name, points) in enumerate(curves):
        commands = _polyline((SQUARE_LEFT + SQUARE_SIDE * x, SQUARE_BOTTOM - SQUARE_SIDE * y) for x, y in points)
        legend_y = SQUARE_FIGURE_HEIGHT + 12 + LINE_HEIGHT * index
        if name:
            commands += f"M{SQUARE_LEFT} {legend_y - 4}h24"  # a sample of the line in the legend

        colour_cycle, colour_index = divmod(index, len(COLOURS))
        dashes = DASHES[(index + colour_cycle) % len(DASHES)]  # a repeated colour gets other dashes
        parts.append(_path(commands, COLOURS[colour_index], width=1.8, dashes=dashes))
        parts.append(_text(SQUARE_LEFT + 30, legend_y, name))

    parts += _square_titles(_("1 − specificity, %"), _("Sensitivity, %"))
    legend_lines = sum(1 for name, _points in curves if name)
    return _svg(_("ROC curve"), SMALL_WIDTH, SQUARE_FIGURE_HEIGHT + LINE_HEIGHT * legend_lines, parts)


def interval_plot(rows: Sequence[tuple[str, Estimate, str]]) -> Markup:
    """Draw a forest plot of one metric. Each row has its name and its numbers above its confidence interval.

    Args:
        rows: A name, its estimate, and the estimate as text.
    """
    left = 24
    plot_width = 322
    row_height = 42
    axis_y = 10 + row_height * len(rows)

    low = min(estimate.low for _name, estimate, _numbers in rows)
    high = max(estimate.high for _name, estimate, _numbers in rows)
    ticks, _decimals = axis(low, max(high, low + 1e-3), target_steps=4)
    low = min(low, ticks[0])
    high = max(high, ticks[-1])

    def x(value: float) -> float:
        return round(left + plot_width * (value - low) / (high - low), 1)

    parts = [_path(f"M{left} {axis_y}h{plot_width}")]
    for tick in ticks:
        parts.append(_path(f"M{x(tick)} {axis_y}v5"))
        parts.append(_text(x(tick), axis_y + 20, f"{tick:g}", "middle"))

    for index, (name, estimate, numbers) in enumerate(rows):
        text_y = 20 + row_height * index
        short_name = name if len(name) < 30 else name[:28] + "…"
        interval = _path(f"M{x(estimate.low)} {text_y + 13}H{x(estimate.high)}", COLOURS[0], width=2)
        square = _path(f"M{x(estimate.value)} {text_y + 9}v8", COLOURS[0], width=8)
        parts += [_text(8, text_y, short_name), _text(SMALL_WIDTH - 8, text_y, numbers, "end"), interval, square]
    return _svg(_("Forest plot"), SMALL_WIDTH, axis_y + 30, parts)


def flow_chart(result: Result) -> Markup:
    """Draw the flow from the sites' rows down to the analysed ones, with the exclusions in a box to the right.

    If the result has groups, a last row has a box for each of them.
    """
    # `result.screened` counts the rows before the exclusions, and `result.rows` those after them.
    exclusion_lines = _exclusion_lines(result)
    screened_bottom = 58
    analysed_top = 106 + LINE_HEIGHT * (len(exclusion_lines) + 2)
    branch_y = (screened_bottom + analysed_top) // 2
    parts = [
        *_box(
            FLOW_MIDDLE, top=8, width=240, lines=[_("Rows at the sites"), _count_text(label="", rows=result.screened)]
        ),
        *_box(FLOW_MIDDLE + 310, top=82, width=300, lines=[_("Excluded"), *exclusion_lines], centred=False),
        *_box(FLOW_MIDDLE, analysed_top, width=240, lines=[_("Analysed"), _count_text(label="", rows=result.rows)]),
        _down_arrow(FLOW_MIDDLE, screened_bottom, analysed_top),
        _path(f"M{FLOW_MIDDLE} {branch_y}H360m-7 -4l7 4l-7 4"),  # the arrow to the exclusions
    ]
    if not isinstance(result, Summary | SurvivalCurves) or not result.by:
        return _svg(_("Flow chart"), WIDTH, analysed_top + 58, parts)

    groups = result.groups if isinstance(result, Summary) else result.curves
    titles = [f"{result.label(result.by)}: {group.label}" for group in groups]
    column_width = max(200, *(24 + CHARACTER_WIDTH * len(title) for title in titles))
    groups_top = analysed_top + 98
    for index, (title, group) in enumerate(zip(titles, groups, strict=True)):
        middle = column_width * (index + 0.5)
        parts += _box(middle, groups_top, column_width - 16, [title, _count_text(label="", rows=group.rows)])
        parts.append(_path(f"M{FLOW_MIDDLE} {analysed_top + 50}v24H{middle}"))  # down from "Analysed", then across
        parts.append(_down_arrow(middle, groups_top - 24, groups_top))
    return _svg(_("Flow chart"), max(WIDTH, column_width * len(groups)), groups_top + 58, parts)


def _fit_survival_axes(result: SurvivalCurves) -> _SurvivalAxes:
    """Return axes that fit the curves. The shares start at 0, unless all confidence bands stay above one half."""
    last_time = result.grid[-1] or 1.0
    lowest = min(point.low for curve in result.curves for point in curve.points if point.time <= last_time)
    if lowest < 0.5:
        share_step = 0.2
        lowest_share = 0.0
    else:
        share_step = 0.1 if lowest < 0.7 else 0.05
        lowest_share = min(math.floor(lowest / share_step) * share_step, 0.9)

    longest_label = max(len(curve.label) for curve in result.curves)
    left = max(110, 56 + CHARACTER_WIDTH * longest_label)
    return _SurvivalAxes(left=left, last_time=last_time, lowest_share=lowest_share, share_step=share_step)


def _draw_survival_axes(result: SurvivalCurves, axes: _SurvivalAxes, time_ticks: Sequence[float]) -> list[Markup]:
    """Return both axes of a Kaplan-Meier plot with their ticks and titles. They are 8 pixels outside the plot."""
    axis_x = axes.left - 8
    axis_y = axes.bottom + 8
    share_axis = f"M{axis_x} {axes.top}V{axes.bottom}"
    time_axis = f"M{axes.left} {axis_y}H{axes.x(axes.last_time):.1f}"
    parts = [_path(share_axis + time_axis)]

    step_count = round((1 - axes.lowest_share) / axes.share_step)
    for step in range(step_count + 1):
        share = axes.lowest_share + step * axes.share_step
        y = axes.y(share)
        parts.append(_path(f"M{axis_x} {y:.1f}h-5"))
        parts.append(_text(axis_x - 9, y + 4, f"{100 * share:.0f}", "end"))
    for time in time_ticks:
        x = axes.x(time)
        parts.append(_path(f"M{x:.1f} {axis_y}v5"))
        parts.append(_text(x, axis_y + 20, f"{time:g}", "middle"))

    time_title = result.label(result.time)
    if result.unit:
        time_title += f", {result.unit}"
    parts.append(_vertical_text(axis_x - 44, (axes.top + axes.bottom) / 2, _("Without the event, %")))
    parts.append(_text(axes.x(axes.last_time / 2), axis_y + 40, time_title, "middle"))
    return parts


def _confidence_band(curve: Curve, axes: _SurvivalAxes, colour: str) -> Markup:
    points = [point for point in curve.points if point.time <= axes.last_time]
    upper_edge = [(point.time, point.high) for point in points]
    lower_edge = [(point.time, point.low) for point in reversed(points)]
    outline = axes.path_through(upper_edge + lower_edge)
    return Markup('<path d="{}Z" fill="{}" fill-opacity="0.15"/>').format(outline, colour)


def _draw_curve(curve: Curve, index: int, axes: _SurvivalAxes, time_ticks: Sequence[float]) -> list[Markup]:
    """Return a group's line, and its row below the plot: a sample of the line, its name and its numbers at risk."""
    points = [point for point in curve.points if point.time <= axes.last_time]
    row_y = axes.bottom + 76 + LINE_HEIGHT * (index + 1)
    line = axes.path_through([(0.0, 1.0), *((point.time, point.survival) for point in points)])
    sample = f"M8 {row_y - 4}h20"

    parts = [_path(line + sample, COLOURS[index], width=1.8, dashes=DASHES[index % len(DASHES)])]
    parts.append(_text(33, row_y, curve.label))
    for point in points:
        if point.time in time_ticks:
            parts.append(_text(axes.x(point.time), row_y, f"{point.at_risk}", "middle"))
    return parts


def _square_frame() -> list[Markup]:
    """Return the two axes of a square plot, and its dashed diagonal."""
    axes = _path(f"M{SQUARE_LEFT} {SQUARE_TOP}v{SQUARE_SIDE}h{SQUARE_SIDE}")
    diagonal = _path(f"M{SQUARE_LEFT} {SQUARE_BOTTOM}l{SQUARE_SIDE} -{SQUARE_SIDE}", "#777777", width=1, dashes="4 3")
    return [axes, diagonal]


def _square_ticks(distance: float, label: str) -> list[Markup]:
    """Return a tick with this label on both axes of a square plot, at a distance in pixels from the origin."""
    x = SQUARE_LEFT + distance
    y = SQUARE_BOTTOM - distance
    return [
        _path(f"M{x} {SQUARE_BOTTOM}v5M{SQUARE_LEFT} {y}h-5"),
        _text(x, SQUARE_BOTTOM + 20, label, "middle"),
        _text(SQUARE_LEFT - 9, y + 4, label, "end"),
    ]


def _square_titles(x_title: str, y_title: str) -> list[Markup]:
    return [
        _text(SQUARE_LEFT + SQUARE_SIDE // 2, SQUARE_BOTTOM + 40, x_title, "middle"),
        _vertical_text(SQUARE_LEFT - 46, SQUARE_TOP + SQUARE_SIDE // 2, y_title),
    ]


def _exclusion_lines(result: Result) -> list[str]:
    """Return each reason for excluding rows with its count, wrapped into lines that fit a flow chart's box."""
    reasons = [(_("Not {condition}", condition=exclusion.condition), exclusion.rows) for exclusion in result.exclusions]
    if result.incomplete != 0:  # None is a suppressed count, which is listed too
        reason = _("Missing values or padding") if result.padded else _("Missing values")
        reasons.append((reason, result.incomplete))

    lines: list[str] = []
    for reason, rows in reasons:
        lines += textwrap.wrap(_count_text(reason, rows), 42, subsequent_indent="\xa0" * 3)
    return lines


def _count_text(label: str, rows: int | None) -> str:
    """Return "label (n = 12)", or "n = 12" without a label. A count of None is suppressed."""
    count = _("suppressed") if rows is None else f"{rows:,}"
    return f"{label} (n\xa0=\xa0{count})" if label else f"n = {count}"


def _box(middle: float, top: float, width: float, lines: Sequence[str], *, centred: bool = True) -> list[Markup]:
    """Return a frame around the x `middle` with lines of text in it, of which the first is bold."""
    left = middle - width / 2
    height = 14 + LINE_HEIGHT * len(lines)
    parts = [_path(f"M{left} {top}h{width}v{height}h{-width}Z")]

    text_x = middle if centred else left + 12
    anchor = "middle" if centred else "start"
    for index, line in enumerate(lines):
        parts.append(_text(text_x, top + 20 + LINE_HEIGHT * index, line, anchor, bold=index == 0))
    return parts


def _down_arrow(x: float, top: float, bottom: float) -> Markup:
    return _path(f"M{x} {top}V{bottom}m-4 -7l4 7l4 -7")


def _polyline(points: Iterable[tuple[float, float]]) -> str:
    """Return the commands for straight lines through these positions."""
    return "M" + "L".join(f"{x:.1f} {y:.1f}" for x, y in points)


def _path(commands: str, colour: str = "#000000", width: float = 1, dashes: str = "none") -> Markup:
    path = Markup('<path d="{}" fill="none" stroke="{}" stroke-width="{}" stroke-dasharray="{}"/>')
    return path.format(commands, colour, width, dashes)


def _text(x: float, y: float, text: str, anchor: str = "start", *, bold: bool = False) -> Markup:
    element = Markup('<text x="{:.1f}" y="{:.1f}" text-anchor="{}" font-weight="{}">{}</text>')
    return element.format(x, y, anchor, "bold" if bold else "normal", text)


def _vertical_text(x: float, y: float, text: str) -> Markup:
    """Return a text that reads upwards, centred on this position."""
    return Markup('<g transform="rotate(-90)">{}</g>').format(_text(-y, x, text, "middle"))


def _svg(title: str, width: int, height: int, parts: Sequence[Markup]) -> Markup:
    """Return a whole SVG file with these elements on a white background. The title is for screen readers.

    The classes let pages replace black and white by the colours of their theme.
    """
    return Markup(
        '<svg xmlns="http://www.w3.org/2000/svg" class="printable" role="img" aria-label="{title}" '
        'viewBox="0 0 {w} {h}" width="{w}" height="{h}" font-family="Helvetica, Arial, sans-serif" font-size="13" '
        'fill="#000000"><rect class="paper" width="{w}" height="{h}" fill="#ffffff"/>{parts}</svg>'
    ).format(title=title, w=width, h=height, parts=Markup("").join(parts))
