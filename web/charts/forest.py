"""A forest plot: each term of a regression with its confidence interval, as a picture for pages and files."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Callable
from dataclasses import dataclass

from markupsafe import Markup

from murmur.protocol.study_results import Estimate, Fit

from ..svg import INKS, axis, log_ticks

TOP, FOOT, LINE, CHARACTER = 34, 34, 16, 6.5  # pixels; a line of the notes, and the usual width of a digit
WIDEST = 1000.0  # intervals are cut at ratios of 1/1000 and 1000


@dataclass(frozen=True, kw_only=True, slots=True)
class Shape:
    """Positions in pixels. A row's name, numbers and interval are at these distances from its top."""

    width: int
    left: int  # of the plot
    plot: int
    row: int
    name_y: int
    numbers_x: int
    numbers_y: int
    interval_y: int
    characters: int  # of a name that always fit


WIDE = Shape(
    width=780, left=250, plot=290, row=26, name_y=17, numbers_x=554, numbers_y=17, interval_y=13, characters=34
)
NARROW = Shape(
    width=320, left=20, plot=280, row=62, name_y=16, numbers_x=12, numbers_y=33, interval_y=47, characters=42
)


def forest(fit: Fit, *, headed: bool = True, shape: Shape = WIDE) -> Markup:
    """The plot of all terms but the constant. headed: with the formula above and the result's notes below."""
    shown = [one for one in fit.estimates if one.column]
    title = fit.formula
    ratios = any(one.ratio is not None for one in shown)  # on a logarithmic axis around 1, else around 0
    neutral = float(ratios)
    axis_label = f"{fit.effect}, 95 % confidence interval"
    notes = textwrap.wrap(" ".join(fit.notes), 120) if headed else []
    ends = [end for one in shown for end in one.effect[1:]] + [neutral]
    scale = [_scale(end, ratios) for end in ends]
    low = min(scale)
    high = max(scale)
    if high - low < 1e-9:
        low = low - 1
        high = high + 1
    low, high = low - 0.03 * (high - low), high + 0.03 * (high - low)
    top = TOP if headed else 8
    width = max(shape.width, *(shape.numbers_x + int(CHARACTER * len(one.text)) for one in shown))
    bottom = top + shape.row * len(shown)
    height = bottom + FOOT + LINE * (len(notes) + headed)

    def at(value: float) -> float:
        return shape.left + shape.plot * (_scale(value, ratios) - low) / (high - low)

    out = [
        Markup(
            '<svg xmlns="http://www.w3.org/2000/svg" class="forest" role="img" aria-label="{title}" '
            'viewBox="0 0 {w} {h}" width="{w}" height="{h}" font-family="Helvetica, Arial, sans-serif" font-size="13">'
            '<rect class="paper" width="{w}" height="{h}" fill="#ffffff"/>'
            '<text class="said" x="12" y="20" font-weight="bold" fill="#14282a">{head}</text>'
        ).format(title=title, head=title if headed else "", w=width, h=height)
    ]
    ticks = log_ticks(low, high) if ratios else [t for t in axis(low, high, want=5)[0] if low <= t <= high]
    if all(abs(tick - _scale(neutral, ratios)) > 0.06 * (high - low) for tick in ticks):
        ticks = [*ticks, _scale(neutral, ratios)]
    for tick in ticks:
        x = f"{shape.left + shape.plot * (tick - low) / (high - low):.1f}"
        out.append(
            Markup(
                '<line class="rule" x1="{x}" x2="{x}" y1="{t}" y2="{b}" stroke="#dfe6e6"/>'
                '<text class="tick" x="{x}" y="{y}" text-anchor="middle" font-size="11" fill="#51676a">{v}</text>'
            ).format(x=x, t=top, b=bottom, y=bottom + 14, v=f"{10**tick if ratios else tick:g}")
        )
    out.append(
        Markup(
            '<line class="neutral" x1="{x:.1f}" x2="{x:.1f}" y1="{t}" y2="{b}" stroke="#51676a" '
            'stroke-dasharray="4 3"/>'
            '<text class="tick" x="{m}" y="{y}" text-anchor="middle" font-size="11" fill="#51676a">{label}</text>'
        ).format(x=at(neutral), t=top, b=bottom, m=shape.left + shape.plot // 2, y=bottom + 28, label=axis_label)
    )
    for n, row in enumerate(shown):
        out.append(_row(row, top + shape.row * n, at, shape))
    for n, line in enumerate(notes, 1):
        note = Markup('<text class="tick" x="12" y="{y}" font-size="12" fill="#51676a">{line}</text>')
        out.append(note.format(y=bottom + FOOT + LINE * n, line=line))
    return Markup("").join([*out, Markup("</svg>")])


def _row(row: Estimate, top: int, at: Callable[[float], float], shape: Shape) -> Markup:
    value, low, high = row.effect
    name = row.label if len(row.label) <= shape.characters else row.label[: shape.characters - 1] + "…"
    return Markup(
        '<text class="said" x="12" y="{name_y}" fill="#14282a">{name}<title>{row.label}</title></text>'
        '<line class="interval" x1="{l:.1f}" x2="{r:.1f}" y1="{y}" y2="{y}" stroke="{ink}" stroke-width="2"/>'
        '<rect class="estimate" x="{sx:.1f}" y="{sy}" width="9" height="9" fill="{ink}"/>'
        '<text class="said" x="{shape.numbers_x}" y="{numbers_y}" fill="#14282a">{row.text}</text>'
    ).format(
        row=row,
        shape=shape,
        name=name,
        name_y=top + shape.name_y,
        numbers_y=top + shape.numbers_y,
        y=top + shape.interval_y,
        l=at(low),
        r=at(high),
        sx=at(value) - 4.5,
        sy=top + shape.interval_y - 4.5,
        ink=INKS["a"],
    )


def _scale(value: float, ratios: bool) -> float:
    return math.log10(min(max(value, 1 / WIDEST), WIDEST)) if ratios else value
