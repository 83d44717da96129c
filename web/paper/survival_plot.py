"""The plot of Kaplan-Meier curves."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise

from markupsafe import Markup

from murmur.protocol.study_results import SurvivalCurves, p_text
from murmur.protocol.survival import Curve

from ..svg import text_width
from ..text.language import _
from .drawing import (
    COLOURS,
    DASHES,
    LINE_HEIGHT,
    WIDTH,
    polyline,
    stroke,
    svg_file,
    text_at,
    vertical_text,
)

# In pixels.
PLOT_HEIGHT = 300
MARGIN = 14
LABEL_X = 33  # of a group's name, after the sample of its line


@dataclass(frozen=True, kw_only=True, slots=True)
class _SurvivalAxes:
    """The position and the scales of a Kaplan-Meier plot.

    Attributes:
        left: The x of time 0. The groups' names for the numbers at risk must fit to its left.
        last_time: The time at the right end.
        lowest_share: The share without the event at the bottom. The top is always 1.
        share_step: The distance between two ticks of the shares.
        top: The y of the share 1. The log-rank test must fit above it, where no curve can be.
    """

    left: int
    last_time: float
    lowest_share: float
    share_step: float
    top: int

    @property
    def bottom(self) -> int:
        """The y of `lowest_share`."""
        return self.top + PLOT_HEIGHT

    def x(self, time: float) -> float:
        return self.left + (WIDTH - 140) * time / self.last_time

    def y(self, share: float) -> float:
        return self.bottom - PLOT_HEIGHT * (share - self.lowest_share) / (1 - self.lowest_share)

    def path_through(self, points: Iterable[tuple[float, float]]) -> str:
        """Return the commands for straight lines through pairs of a time and a share."""
        return polyline((self.x(time), self.y(share)) for time, share in points)


def survival_plot(result: SurvivalCurves) -> Markup:
    """Draw Kaplan-Meier curves as steps with their 95 % confidence bands, and the numbers at risk below them."""
    axes = _fit_survival_axes(result)
    ticks = result.ticks
    parts = _draw_survival_axes(result, axes, ticks)

    heading = _("Number at risk")
    if result.by:
        heading += f" ({result.label(result.by)})"
    parts.append(text_at(8, axes.bottom + 72, heading, bold=True))
    if result.log_rank:
        test_text = _("Stratified log-rank test: {p}", p=p_text(result.log_rank.p))
        parts.append(text_at(axes.x(axes.last_time), axes.top - MARGIN, test_text, "end"))

    for index, curve in enumerate(result.curves):
        band = _confidence_band(curve, axes, COLOURS[index])
        parts.insert(0, band)  # behind everything else
        parts += _draw_curve(curve, index, axes, ticks)

    height = axes.bottom + 88 + LINE_HEIGHT * len(result.curves)
    return svg_file(result.formula, axes.left + WIDTH - 110, height, parts)


def at_risk_text(curve: Curve, time: float) -> str:
    """Return a curve's rounded number at risk at a time of the grid; a dash after the curve's end."""
    point = curve.at(time)
    return f"{point.at_risk:,}" if point else "–"


def _fit_survival_axes(result: SurvivalCurves) -> _SurvivalAxes:
    """Return axes that fit the curves. The shares start at 0, unless all confidence bands stay above one half."""
    last_time = result.grid[-1] or 1.0
    points = [point for curve in result.curves for point in curve.points if point.time <= last_time]
    lowest = min((point.low for point in points), default=0.0)
    if lowest < 0.5:
        share_step = 0.2
        lowest_share = 0.0
    else:
        share_step = 0.1 if lowest < 0.7 else 0.05
        lowest_share = min(math.floor(lowest / share_step) * share_step, 0.9)

    # The first number at risk is centred on time 0.
    label_width = max(text_width(curve.label) for curve in result.curves)
    number_width = text_width(f"{result.rows:,}")
    left = max(110, LABEL_X + label_width + MARGIN + number_width // 2)
    top = MARGIN + LINE_HEIGHT if result.log_rank else MARGIN
    return _SurvivalAxes(left=left, last_time=last_time, lowest_share=lowest_share, share_step=share_step, top=top)


def _draw_survival_axes(result: SurvivalCurves, axes: _SurvivalAxes, time_ticks: Sequence[float]) -> list[Markup]:
    """Return both axes of a Kaplan-Meier plot with their ticks and titles. They are 8 pixels outside the plot."""
    axis_x = axes.left - 8
    axis_y = axes.bottom + 8
    share_axis = f"M{axis_x} {axes.top}V{axes.bottom}"
    time_axis = f"M{axes.left} {axis_y}H{axes.x(axes.last_time):.1f}"
    parts = [stroke(share_axis + time_axis)]

    step_count = round((1 - axes.lowest_share) / axes.share_step)
    for step in range(step_count + 1):
        share = axes.lowest_share + step * axes.share_step
        y = axes.y(share)
        parts.append(stroke(f"M{axis_x} {y:.1f}h-5"))
        parts.append(text_at(axis_x - 9, y + 4, f"{100 * share:.0f}", "end"))
    tick_unit = result.year or 1
    for time in time_ticks:
        x = axes.x(time)
        parts.append(stroke(f"M{x:.1f} {axis_y}v5"))
        parts.append(text_at(x, axis_y + 20, f"{time / tick_unit:g}", "middle"))

    parts.append(vertical_text(axis_x - 44, (axes.top + axes.bottom) / 2, _("Without the event, %")))
    parts.append(text_at(axes.x(axes.last_time / 2), axis_y + 40, _time_title(result), "middle"))
    return parts


def _time_title(result: SurvivalCurves) -> str:
    """Return the title of the time axis. In years, it omits the column's label, which may name another unit."""
    if not result.year:
        return result.heading(result.time)
    if result.unit == "days":
        return _("Time, years of {days} days", days=result.year)
    return _("Time, years")


def _confidence_band(curve: Curve, axes: _SurvivalAxes, colour: str) -> Markup:
    """Return a band of steps that also holds between two times of the grid.

    The exact curve may fall anywhere between them, so the band has the earlier upper and the later lower limit there.
    """
    points = [point for point in curve.points if point.time <= axes.last_time]
    if not points:
        return Markup()

    upper_edge = _steps([(point.time, point.high) for point in points])
    lower_edge = _steps([(point.time, point.low) for point in reversed(points)])
    outline = axes.path_through(upper_edge + lower_edge)
    return Markup('<path d="{}Z" fill="{}" fill-opacity="0.15"/>').format(outline, colour)


def _draw_curve(curve: Curve, index: int, axes: _SurvivalAxes, time_ticks: Sequence[float]) -> list[Markup]:
    """Return a group's line, and its row below the plot: a sample of the line, its name and its numbers at risk."""
    values = [(point.time, point.survival) for point in curve.points if point.time <= axes.last_time]
    row_y = axes.bottom + 76 + LINE_HEIGHT * (index + 1)
    line = axes.path_through(_steps([(0.0, 1.0), *values]))
    sample = f"M8 {row_y - 4}h20"

    parts = [stroke(line + sample, COLOURS[index], width=1.8, dashes=DASHES[index % len(DASHES)])]
    parts.append(text_at(LABEL_X, row_y, curve.label))
    parts += [text_at(axes.x(time), row_y, at_risk_text(curve, time), "middle") for time in time_ticks]
    return parts


def _steps(values: Sequence[tuple[float, float]]) -> list[tuple[float, float]]:
    """Return the corners of a line through pairs of a time and a share, which keeps each share until the next time."""
    corners = [values[0]]
    for (_time, share), (next_time, next_share) in pairwise(values):
        corners += [(next_time, share), (next_time, next_share)]
    return corners
