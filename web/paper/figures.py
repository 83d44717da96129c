"""Kaplan-Meier curves and flow charts as SVG files for print. Lines differ in their dashes too, for black and white."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Sequence

from markupsafe import Markup

from murmur.protocol.evaluation.results import Estimate
from murmur.protocol.fit_checks import RiskGroup
from murmur.protocol.study_results import Result, Summary, SurvivalCurves, p_text

from ..svg import axis
from ..text.language import _

WIDTH, LINE, CHARACTER = 680, 18, 7  # pixels: of a figure, a line of text, and the usual width of a letter
COLOURS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#000000", "#e69f00", "#56b4e9", "#777777")  # Okabe and Ito
DASHES = ("none", "7 3", "2 3", "9 3 2 3")


def survival_plot(result: SurvivalCurves) -> Markup:
    """The curves with their 95 % confidence bands, and the numbers at risk below them."""
    end = result.grid[-1] or 1.0
    curves = result.curves
    shown = [[point for point in curve.points if point.time <= end] for curve in curves]
    lowest = min(point.low for points in shown for point in points)
    step = 0.2 if lowest < 0.5 else 0.1 if lowest < 0.7 else 0.05
    floor = 0.0 if lowest < 0.5 else min(math.floor(lowest / step) * step, 0.9)
    left = max(110, 56 + CHARACTER * max(len(curve.label) for curve in curves))
    top = 14
    bottom = 314

    def x(time: float) -> float:
        return left + (WIDTH - 140) * time / end

    def y(share: float) -> float:
        return bottom - (bottom - top) * (share - floor) / (1 - floor)

    parts = [_path(f"M{left - 8} {top}V{bottom}M{left} {bottom + 8}H{x(end):.1f}")]
    for share in (floor + n * step for n in range(round((1 - floor) / step) + 1)):
        parts += [_path(f"M{left - 8} {y(share):.1f}h-5"), _text(left - 17, y(share) + 4, f"{100 * share:.0f}", "end")]
    for time in (ticks := result.ticks):
        parts += [_path(f"M{x(time):.1f} {bottom + 8}v5"), _text(x(time), bottom + 28, f"{time:g}", "middle")]
    parts.append(_upright(left - 52, (top + bottom) / 2, _("Without the event, %")))
    time_label = result.label(result.time) + f", {result.unit}" * bool(result.unit)
    heading = _("Number at risk") + f" ({result.label(result.by)})" * bool(result.by)
    parts += [_text(x(end / 2), bottom + 48, time_label, "middle"), _text(8, bottom + 72, heading, bold=True)]
    if test := result.log_rank:
        parts.append(_text(x(end), top + 14, _("Stratified log-rank test: {p}", p=p_text(test.p)), "end"))
    for at, (curve, points) in enumerate(zip(curves, shown, strict=True)):
        band = [(p.time, p.high) for p in points] + [(p.time, p.low) for p in reversed(points)]
        line = [(0.0, 1.0), *((p.time, p.survival) for p in points)]
        row = bottom + 76 + LINE * (at + 1)
        area, stroke = ("M" + "L".join(f"{x(t):.1f} {y(s):.1f}" for t, s in one) for one in (band, line))
        parts.insert(0, Markup('<path d="{}Z" fill="{}" fill-opacity="0.15"/>').format(area, COLOURS[at]))
        parts += [_path(f"{stroke}M8 {row - 4}h20", COLOURS[at], 1.8, DASHES[at % 4]), _text(33, row, curve.label)]
        parts += [_text(x(p.time), row, f"{p.at_risk}", "middle") for p in points if p.time in ticks]
    return _svg(result.formula, left + WIDTH - 110, bottom + 88 + LINE * len(curves), parts)


def calibration_plot(groups: Sequence[RiskGroup]) -> Markup:
    """Observed against predicted risks, with the line on which they are equal."""
    ticks = axis(0, max(max(group.expected, group.observed) for group in groups), want=5)[0]
    scale = 280 / ticks[-1]
    parts = [_path("M70 14v280h280"), _path("M70 294l280 -280", "#777777", 1, "4 3")]
    for tick in ticks:
        x = 70 + tick * scale
        y = 294 - tick * scale
        label = f"{100 * tick:.3g}"
        parts += [_path(f"M{x} 294v5M70 {y}h-5"), _text(x, 314, label, "middle"), _text(61, y + 4, label, "end")]
    dot = Markup('<circle cx="{:.1f}" cy="{:.1f}" r="4" fill="{}"/>')
    parts += [dot.format(70 + group.expected * scale, 294 - group.observed * scale, COLOURS[0]) for group in groups]
    parts += [_text(210, 334, _("Predicted risk, %"), "middle"), _upright(24, 154, _("Observed risk, %"))]
    return _svg(_("Calibration"), 370, 346, parts)


def roc_plot(curves: Sequence[tuple[str, Sequence[tuple[float, float]]]]) -> Markup:
    """Named curves of points (1 - specificity, recall), with the line of a model that guesses."""
    parts = [_path("M70 14v280h280"), _path("M70 294l280 -280", "#777777", 1, "4 3")]
    for tick in range(0, 101, 20):
        x = 70 + 2.8 * tick
        y = 294 - 2.8 * tick
        parts += [
            _path(f"M{x} 294v5M70 {y}h-5"),
            _text(x, 314, f"{tick}", "middle"),
            _text(61, y + 4, f"{tick}", "end"),
        ]
    for at, (name, points) in enumerate(curves):
        line = "M" + "L".join(f"{70 + 280 * x:.1f} {294 - 280 * y:.1f}" for x, y in points)
        row = 358 + LINE * at
        key = f"M70 {row - 4}h24" * bool(name)
        parts += [_path(line + key, COLOURS[at % 8], 1.8, DASHES[(at + at // 8) % 4]), _text(100, row, name)]
    parts += [_text(210, 334, _("1 − specificity, %"), "middle"), _upright(24, 154, _("Recall, %"))]
    return _svg(_("ROC curve"), 370, 346 + LINE * sum(bool(name) for name, _points in curves), parts)


def interval_plot(rows: Sequence[tuple[str, Estimate, str]]) -> Markup:
    """A forest plot of one metric. rows: a name, its estimate, and that as text."""
    low = min(row[1].low for row in rows)
    high = max(row[1].high for row in rows)
    ticks = axis(low, max(high, low + 1e-3), want=4)[0]
    bottom = 10 + 42 * len(rows)
    parts = list[Markup]()
    low = min(low, ticks[0])
    high = max(high, ticks[-1])

    def x(value: float) -> float:
        return round(24 + 322 * (value - low) / (high - low), 1)

    for tick in ticks:
        parts += [_path(f"M{x(tick)} {bottom}v5"), _text(x(tick), bottom + 20, f"{tick:g}", "middle")]
    for at, (name, one, numbers) in enumerate(rows):
        top = 20 + 42 * at
        parts += [_text(8, top, name if len(name) < 30 else name[:28] + "…"), _text(362, top, numbers, "end")]
        parts += [
            _path(f"M{x(one.low)} {top + 13}H{x(one.high)}", COLOURS[0], 2),
            _path(f"M{x(one.value)} {top + 9}v8", COLOURS[0], 8),
        ]
    return _svg(_("Forest plot"), 370, bottom + 30, [_path(f"M24 {bottom}h322"), *parts])


def flow_chart(result: Result) -> Markup:
    """From the sites' rows to the analysed ones, with each exclusion, and the groups if there are any."""
    groups = result.groups if isinstance(result, Summary) else getattr(result, "curves", ())
    reasons = [(_("Not {condition}", condition=one.condition), one.rows) for one in result.exclusions]
    reasons += [(_("Missing values"), result.incomplete)] * (result.incomplete != 0)
    lines = [line for why, n in reasons for line in textwrap.wrap(_counted(why, n), 42, subsequent_indent="\xa0" * 3)]
    below = 106 + LINE * (len(lines) + 2)
    parts = list[Markup]()
    parts += _box(200, 8, 240, [_("Rows at the sites"), _counted("", result.screened)])
    parts += _box(200 + 310, 82, 300, [_("Excluded"), *lines], centred=False)
    parts += _box(200, below, 240, [_("Analysed"), _counted("", result.rows)])
    parts += [_arrow(200, 58, below), _path(f"M200 {(58 + below) // 2}H360m-7 -4l7 4l-7 4")]
    if not isinstance(result, Summary | SurvivalCurves) or not result.by:
        return _svg(_("Flow chart"), WIDTH, below + 58, parts)
    width = max(200, *(24 + CHARACTER * len(f"{result.label(result.by)}: {group.label}") for group in groups))
    for at, group in enumerate(groups):
        parts += _box(
            middle := width * (at + 0.5),
            below + 98,
            width - 16,
            [f"{result.label(result.by)}: {group.label}", _counted("", group.rows)],
        )
        parts += [_path(f"M200 {below + 50}v24H{middle}"), _arrow(middle, below + 74, below + 98)]
    return _svg(_("Flow chart"), max(WIDTH, width * len(groups)), below + 156, parts)


def _counted(what: str, rows: int | None) -> str:
    number = _("hidden") if rows is None else f"{rows:,}"
    return f"{what} (n\xa0=\xa0{number})" if what else f"n = {number}"


def _box(middle: float, top: float, width: float, lines: Sequence[str], *, centred: bool = True) -> list[Markup]:
    frame = _path(f"M{middle - width / 2} {top}h{width}v{14 + LINE * len(lines)}h{-width}Z")
    x, anchor = (middle, "middle") if centred else (middle - width / 2 + 12, "start")
    return [frame, *(_text(x, top + 20 + LINE * at, line, anchor, bold=not at) for at, line in enumerate(lines))]


def _arrow(x: float, top: float, bottom: float) -> Markup:
    return _path(f"M{x} {top}V{bottom}m-4 -7l4 7l4 -7")


def _path(commands: str, colour: str = "#000000", width: float = 1, dashes: str = "none") -> Markup:
    path = Markup('<path d="{}" fill="none" stroke="{}" stroke-width="{}" stroke-dasharray="{}"/>')
    return path.format(commands, colour, width, dashes)


def _text(x: float, y: float, text: str, anchor: str = "start", *, bold: bool = False) -> Markup:
    element = Markup('<text x="{:.1f}" y="{:.1f}" text-anchor="{}" font-weight="{}">{}</text>')
    return element.format(x, y, anchor, "bold" if bold else "normal", text)


def _upright(x: float, y: float, text: str) -> Markup:
    return Markup('<g transform="rotate(-90)">{}</g>').format(_text(-y, x, text, "middle"))


def _svg(title: str, width: int, height: int, parts: Sequence[Markup]) -> Markup:
    return Markup(
        '<svg xmlns="http://www.w3.org/2000/svg" role="img" aria-label="{title}" viewBox="0 0 {w} {h}" width="{w}" '
        'height="{h}" font-family="Helvetica, Arial, sans-serif" font-size="13" fill="#000000">'
        '<rect width="{w}" height="{h}" fill="#ffffff"/>{parts}</svg>'
    ).format(title=title, w=width, h=height, parts=Markup("").join(parts))
