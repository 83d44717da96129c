"""The forest plot of subgroups: a table of counts, estimates and tests, with the intervals drawn in its middle."""

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from markupsafe import Markup

from murmur.protocol.study_results import Estimate

from ..charts.forest import WIDE, EffectAxis, fit_axis
from ..svg import text_width
from .drawing import COLOURS, stroke, svg_file, text_at
from .parts import INDENT, with_minus_signs

# In pixels.
MARGIN = 8
GAP = 18  # between columns
INDENT_WIDTH = 14
PLOT_WIDTH = 230
ROW_HEIGHT = 22
HEADER_BOTTOM = 28
AXIS_HEIGHT = 30


class SubgroupRow(NamedTuple):
    """A row's name, counts, estimate and p-value as texts, and the estimate to draw: a mean as a diamond."""

    cells: list[str]
    estimate: Estimate | None
    is_mean: bool = False


def subgroup_plot(
    header: Sequence[str],
    rows: Sequence[SubgroupRow],
    *,
    title: str = "Forest plot of subgroups",
    has_overall: bool = True,
) -> Markup:
    """Draw the rows below a header with the four columns' names. With `has_overall`, the last row has a diamond."""
    columns = zip(header, *(row.cells for row in rows), strict=True)
    name_width, counts_width, effect_width, p_width = (max(map(text_width, cells)) for cells in columns)
    counts_right = MARGIN + name_width + GAP + counts_width
    plot_left = counts_right + GAP
    effect_right = plot_left + PLOT_WIDTH + GAP + effect_width
    p_right = effect_right + GAP + p_width
    bottom = HEADER_BOTTOM + ROW_HEIGHT * len(rows) + MARGIN

    def texts(cells: Sequence[str], y: float, *, bold_numbers: bool = False) -> list[Markup]:
        name, *numbers = cells
        is_level = name.startswith(INDENT)
        elements = [text_at(MARGIN + INDENT_WIDTH * is_level, y, name.strip(), bold=not is_level)]
        for right, number in zip((counts_right, effect_right, p_right), numbers, strict=True):
            elements.append(text_at(right, y, number, "end", bold=bold_numbers))
        return elements

    estimates = [row.estimate for row in rows if row.estimate]
    effect_axis = fit_axis(estimates, replace(WIDE, left=plot_left, plot_width=PLOT_WIDTH))
    parts = texts(header, HEADER_BOTTOM - 8, bold_numbers=True)
    parts.append(stroke(f"M{MARGIN} {HEADER_BOTTOM}H{p_right}"))
    parts += _draw_axis(effect_axis, bottom)

    for number, row in enumerate(rows, 1):
        middle = HEADER_BOTTOM + ROW_HEIGHT * number - 8
        parts += texts(row.cells, middle + 4)
        if row.estimate:
            is_overall = row.is_mean or (has_overall and number == len(rows))
            parts += _draw_estimate(row.estimate, effect_axis, middle, is_overall=is_overall)
    return svg_file(title, p_right + MARGIN, bottom + AXIS_HEIGHT, parts)


def _draw_axis(effect_axis: EffectAxis, y: int) -> list[Markup]:
    """Return the axis with its ticks, and a dashed line at "no effect"."""
    parts = [
        stroke(f"M{effect_axis.shape.left} {y}h{PLOT_WIDTH}"),
        stroke(f"M{effect_axis.x_of_position(0):.1f} {HEADER_BOTTOM}V{y}", "#777777", dashes="4 3"),
    ]
    for tick in effect_axis.ticks():
        x = effect_axis.x_of_position(tick)
        effect = 10**tick if effect_axis.has_ratios else tick
        parts += [stroke(f"M{x:.1f} {y}v5"), text_at(x, y + 20, with_minus_signs(f"{effect:g}"), "middle")]
    return parts


def _draw_estimate(estimate: Estimate, effect_axis: EffectAxis, y: int, *, is_overall: bool) -> list[Markup]:
    x, left, right = (round(effect_axis.x_of_effect(value), 1) for value in estimate.effect)
    if is_overall:
        diamond = f"M{left} {y}L{x} {y - 6}L{right} {y}L{x} {y + 6}Z"
        return [Markup('<path d="{}" fill="{}"/>').format(diamond, COLOURS[0])]
    return [stroke(f"M{left} {y}H{right}", COLOURS[0], width=1.5), stroke(f"M{x} {y - 4}v8", COLOURS[0], width=8)]
