"""Figures for print as SVG: calibration, ROC curves and forest plots."""

from collections.abc import Sequence

from markupsafe import Markup

from murmur.protocol.evaluation.intervals import wilson_interval
from murmur.protocol.evaluation.results import Estimate
from murmur.protocol.fit_checks import RiskGroup

from ..svg import axis
from ..text.language import _
from .drawing import (
    COLOURS,
    DASHES,
    LINE_HEIGHT,
    SMALL_WIDTH,
    polyline,
    stroke,
    svg_file,
    text_at,
    vertical_text,
)

# The square plot of calibration and ROC curves.
SQUARE_LEFT = 70
SQUARE_TOP = 14
SQUARE_SIDE = 280
SQUARE_BOTTOM = SQUARE_TOP + SQUARE_SIDE
SQUARE_FIGURE_HEIGHT = 346  # with the axis below the plot, but without a legend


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
        parts += square_ticks(tick * pixels_per_unit, f"{100 * tick:.3g}")
    for expected, low, high in bars:
        x = SQUARE_LEFT + expected * pixels_per_unit
        ends = [(x, SQUARE_BOTTOM - risk * pixels_per_unit) for risk in (low, high)]
        parts.append(stroke(polyline(ends), COLOURS[0], width=1.2))
    for group in groups:
        x = SQUARE_LEFT + group.expected * pixels_per_unit
        y = SQUARE_BOTTOM - group.observed * pixels_per_unit
        parts.append(Markup('<circle cx="{:.1f}" cy="{:.1f}" r="4" fill="{}"/>').format(x, y, COLOURS[0]))
    parts += square_titles(_("Predicted risk, %"), _("Observed risk, %"))
    return svg_file(_("Calibration"), SMALL_WIDTH, SQUARE_FIGURE_HEIGHT, parts)


def roc_plot(curves: Sequence[tuple[str, Sequence[tuple[float, float]]]]) -> Markup:
    """Draw ROC curves with a legend below them, and the diagonal of a model that guesses.

    Args:
        curves: Each curve's name and its points (1 - specificity, sensitivity). An empty name is not in the legend.
    """
    parts = _square_frame()
    for percent in range(0, 101, 20):
        parts += square_ticks(SQUARE_SIDE / 100 * percent, f"{percent}")

    for index, (name, points) in enumerate(curves):
        commands = polyline((SQUARE_LEFT + SQUARE_SIDE * x, SQUARE_BOTTOM - SQUARE_SIDE * y) for x, y in points)
        legend_y = SQUARE_FIGURE_HEIGHT + 12 + LINE_HEIGHT * index
        if name:
            commands += f"M{SQUARE_LEFT} {legend_y - 4}h24"  # a sample of the line in the legend

        colour_cycle, colour_index = divmod(index, len(COLOURS))
        dashes = DASHES[(index + colour_cycle) % len(DASHES)]  # a repeated colour gets other dashes
        parts.append(stroke(commands, COLOURS[colour_index], width=1.8, dashes=dashes))
        parts.append(text_at(SQUARE_LEFT + 30, legend_y, name))

    parts += square_titles(_("1 − specificity, %"), _("Sensitivity, %"))
    legend_lines = sum(1 for name, _points in curves if name)
    return svg_file(_("ROC curve"), SMALL_WIDTH, SQUARE_FIGURE_HEIGHT + LINE_HEIGHT * legend_lines, parts)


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

    parts = [stroke(f"M{left} {axis_y}h{plot_width}")]
    for tick in ticks:
        parts.append(stroke(f"M{x(tick)} {axis_y}v5"))
        parts.append(text_at(x(tick), axis_y + 20, f"{tick:g}", "middle"))

    for index, (name, estimate, numbers) in enumerate(rows):
        text_y = 20 + row_height * index
        short_name = name if len(name) < 30 else name[:28] + "…"
        interval = stroke(f"M{x(estimate.low)} {text_y + 13}H{x(estimate.high)}", COLOURS[0], width=2)
        square = stroke(f"M{x(estimate.value)} {text_y + 9}v8", COLOURS[0], width=8)
        parts += [text_at(8, text_y, short_name), text_at(SMALL_WIDTH - 8, text_y, numbers, "end"), interval, square]
    return svg_file(_("Forest plot"), SMALL_WIDTH, axis_y + 30, parts)


def _square_frame() -> list[Markup]:
    """Return the two axes of a square plot, and its dashed diagonal."""
    axes = stroke(f"M{SQUARE_LEFT} {SQUARE_TOP}v{SQUARE_SIDE}h{SQUARE_SIDE}")
    diagonal = stroke(f"M{SQUARE_LEFT} {SQUARE_BOTTOM}l{SQUARE_SIDE} -{SQUARE_SIDE}", "#777777", width=1, dashes="4 3")
    return [axes, diagonal]


def square_ticks(distance: float, label: str) -> list[Markup]:
    """Return a tick with this label on both axes of a square plot, at a distance in pixels from the origin."""
    x = SQUARE_LEFT + distance
    y = SQUARE_BOTTOM - distance
    return [
        stroke(f"M{x} {SQUARE_BOTTOM}v5M{SQUARE_LEFT} {y}h-5"),
        text_at(x, SQUARE_BOTTOM + 20, label, "middle"),
        text_at(SQUARE_LEFT - 9, y + 4, label, "end"),
    ]


def square_titles(x_title: str, y_title: str) -> list[Markup]:
    return [
        text_at(SQUARE_LEFT + SQUARE_SIDE // 2, SQUARE_BOTTOM + 40, x_title, "middle"),
        vertical_text(SQUARE_LEFT - 46, SQUARE_TOP + SQUARE_SIDE // 2, y_title),
    ]
