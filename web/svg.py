"""Charts as SVG text: pure functions of numbers and names, for pages, notebooks and model cards.

Charts use the available width: x is in percent, y in pixels, so that text keeps its size on a phone. Colours are
presentation attributes that `pictures.css` overrides by class, so there are no scripts or inline styles. All text is
escaped with `Markup.format`, because names of clients and runs come from other organizations.
"""

import math
import unicodedata
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from markupsafe import Markup

from .text.language import _

PLOT_LEFT = 9.0  # percent of a line chart's width, which leaves space for numbers like 0.825
PLOT_WIDTH = 88.0  # percent
TOP_MARGIN = 14.0  # pixels above the plot
BOTTOM_MARGIN = 26.0  # pixels below it
MAX_POINTS = 160  # with more points, they would be less than four pixels apart
MAX_HOVER = 60  # points with tooltips; each adds 400 bytes to every update of the chart


@dataclass(frozen=True, kw_only=True, slots=True)
class Point:
    """A value at x; `note` is shown in its tooltip."""

    x: float
    y: float
    note: str = ""


class Span(NamedTuple):
    """The lower and the upper edge of a band at x."""

    x: float
    low: float
    high: float


@dataclass(frozen=True, kw_only=True, slots=True)
class Series:
    """A line of a chart. `ink` is one of the classes a, b, c, d in pictures.css."""

    name: str
    points: Sequence[Point]
    ink: str = "a"
    best: float | None = None  # x of the point with a ring
    marks: Sequence[float] = ()  # x of the points with a cross
    band: Sequence[Span] = ()  # shaded behind the line, in the order of x
    dashed: bool = False


@dataclass(frozen=True, kw_only=True, slots=True)
class Cell:
    """One cell of a `strip`; `tone` is ok, bad, now or todo."""

    tone: str
    title: str


INKS = {"a": "#0b6b70", "b": "#5b52b5", "c": "#97590b", "d": "#1b7a4b"}  # the colour of each `Series.ink`


@dataclass(frozen=True, kw_only=True, slots=True)
class _PlotArea:
    """The values at the edges of a line chart's plot, and its height in pixels."""

    x_low: float
    x_high: float
    y_low: float
    y_high: float
    height: float

    def x(self, value: float) -> float:
        """Return a value's distance from the plot's left edge, in percent of the plot's width."""
        return 100 * (value - self.x_low) / (self.x_high - self.x_low)

    def y(self, value: float) -> float:
        """Return a value's distance from the plot's top in pixels, or NaN if the value is not finite."""
        if not math.isfinite(value):
            return math.nan
        return self.height * (self.y_high - value) / (self.y_high - self.y_low)


class _PlacedPoint(NamedTuple):
    """A point with its position in the plot, as `_PlotArea` computes it."""

    x: float
    y: float
    point: Point


def line(
    series: Sequence[Series],
    *,
    label: str,
    x_range: tuple[float, float],
    x_label: str = "",
    x_unit: str = "",
    height: int = 230,
    log: bool = False,
    hover: bool = True,
) -> Markup:
    """Draw a line chart with a grid, a dot at the end of each line, and tooltips. Values that are not finite are gaps.

    Args:
        series: The lines.
        label: A description for screen readers.
        x_range: The ends of the x axis. Points outside it are not drawn.
        x_label: The quantity of the x axis, which is shown before its first number.
        x_unit: What is shown after each number of the x axis.
        height: The chart's height in pixels.
        log: Whether the y axis is logarithmic. Values of 0 or less are then gaps.
        hover: Whether to add tooltips, which are nine tenths of the text.
    """
    if log:
        series = [_with_logarithms(line_series) for line_series in series]
    finite_values = [point.y for line_series in series for point in line_series.points if math.isfinite(point.y)]
    if not finite_values:
        empty_chart = Markup('<svg class="chart" role="img" aria-label="{}" height="{}"></svg>')
        return empty_chart.format(_("{chart}: no values yet", chart=label), height)

    for line_series in series:
        finite_values += [edge for span in _finite_spans(line_series) for edge in (span.low, span.high)]
    ticks, decimals = axis(min(finite_values), max(finite_values))
    x_low, x_high = x_range
    area = _PlotArea(
        x_low=x_low,
        x_high=x_high if x_high > x_low else x_low + 1,
        y_low=ticks[0],
        y_high=ticks[-1],
        height=height - TOP_MARGIN - BOTTOM_MARGIN,
    )

    parts = [Markup('<svg class="chart" role="img" aria-label="{}" width="100%" height="{}">').format(label, height)]
    if log:
        parts += [_grid_line(area.y(tick), f"{10**tick:.3g}") for tick in log_ticks(area.y_low, area.y_high)]
    else:
        parts += [_grid_line(area.y(tick), f"{tick:.{decimals}f}") for tick in ticks]
    parts += _x_axis(area, height - 8, x_label, x_unit)
    parts += [_draw_band(line_series, area) for line_series in series]

    tooltips: list[Markup] = []  # they come last, so that no line covers them
    is_only_series = len(series) == 1
    for line_series in series:
        points = thin([point for point in line_series.points if area.x_low <= point.x <= area.x_high])
        placed = [_PlacedPoint(area.x(point.x), area.y(point.y), point) for point in points]
        with_area = is_only_series and not line_series.band
        parts.append(_draw_series(line_series, placed, area.height, with_area=with_area))
        parts += _draw_markers(line_series, placed, area)
        if hover:
            tooltip_xs = {point.x for point in thin(points, MAX_HOVER)}
            with_tooltip = [spot for spot in placed if spot.point.x in tooltip_xs]
            tooltips += _draw_tooltips(line_series, with_tooltip, area.height, full_height=is_only_series)
    return Markup("").join([*parts, *tooltips, Markup("</svg>")])


def _with_logarithms(series: Series) -> Series:
    """Return the series with the decimal logarithm of each y, or NaN if it has none."""
    points = [replace(point, y=_logarithm(point.y)) for point in series.points]
    band = [Span(span.x, _logarithm(span.low), _logarithm(span.high)) for span in series.band]
    return replace(series, points=points, band=band)


def _logarithm(value: float) -> float:
    return math.log10(value) if value > 0 else math.nan


def _finite_spans(series: Series) -> list[Span]:
    return [span for span in series.band if math.isfinite(span.low) and math.isfinite(span.high)]


def _grid_line(y: float, text: str) -> Markup:
    """Return a horizontal rule at this distance from the plot's top, with a text to its left."""
    return Markup(
        '<line class="rule" x1="{left}%" x2="{right}%" y1="{y}" y2="{y}" stroke="#dfe6e6"/>'
        '<text class="tick" x="{text_x}%" y="{y}" dy="4" text-anchor="end" font-size="11">{text}</text>'
    ).format(
        left=format_coordinate(PLOT_LEFT),
        right=format_coordinate(PLOT_LEFT + PLOT_WIDTH),
        y=f"{TOP_MARGIN + y:.1f}",
        text_x=format_coordinate(PLOT_LEFT - 1.5),
        text=text,
    )


def _x_axis(area: _PlotArea, y: float, label: str, unit: str) -> list[Markup]:
    """Return whole numbers along the x axis, each with the unit, and the first also with the label."""
    round_numbers, _decimals = axis(area.x_low, area.x_high, target_steps=5, whole=True)
    ticks = [tick for tick in round_numbers if area.x_low <= tick <= area.x_high]

    element = Markup('<text class="tick" x="{}%" y="{}" text-anchor="middle" font-size="11">{}</text>')
    parts: list[Markup] = []
    for index, tick in enumerate(ticks):
        prefix = label if index == 0 else ""
        text = f"{prefix} {tick:.0f} {unit}".strip()
        parts.append(element.format(format_coordinate(_chart_x(area.x(tick))), format_coordinate(y), text))
    return parts


def _draw_series(series: Series, placed: list[_PlacedPoint], plot_height: float, *, with_area: bool) -> Markup:
    """Return a series' line with a dot at its end, and if `with_area` is set, the shaded area below it.

    Paths can't have coordinates in percent. So they are in a nested SVG that is 100 units wide and is stretched in x.
    """
    segments = _unbroken_segments(placed)
    if not segments:
        return Markup("")

    line_paths = [path_through(segment) for segment in segments]
    area_paths: list[str] = []
    if with_area:
        bottom = format_coordinate(plot_height)
        for path, segment in zip(line_paths, segments, strict=True):
            first_x, _first_y = segment[0]
            last_x, _last_y = segment[-1]
            area_paths.append(f"{path} L{format_coordinate(last_x)} {bottom} L{format_coordinate(first_x)} {bottom} Z")

    end_x, end_y = segments[-1][-1]
    return Markup(
        '<svg class="ink-{ink}" x="{left}%" y="{top}" width="{width}%" height="{height}" viewBox="0 0 100 {height}" '
        'preserveAspectRatio="none" overflow="visible">'
        '<path class="area" d="{area}" fill="{colour}" fill-opacity="0.08"/>'
        '<path class="stroke" d="{path}" fill="none" stroke="{colour}" stroke-width="2" stroke-linejoin="round" '
        'stroke-linecap="round" vector-effect="non-scaling-stroke"{dashes}/></svg>'
        '<circle class="end ink-{ink}" cx="{end_x}%" cy="{end_y}" r="4" fill="{colour}"/>'
    ).format(
        ink=series.ink,
        colour=INKS[series.ink],
        left=format_coordinate(PLOT_LEFT),
        top=format_coordinate(TOP_MARGIN),
        width=format_coordinate(PLOT_WIDTH),
        height=format_coordinate(plot_height),
        dashes=Markup(' stroke-dasharray="5 5"') if series.dashed else "",
        area=" ".join(area_paths),
        path=" ".join(line_paths),
        end_x=format_coordinate(_chart_x(end_x)),
        end_y=format_coordinate(TOP_MARGIN + end_y),
    )


def _draw_band(series: Series, area: _PlotArea) -> Markup:
    """Return a series' band, in a nested SVG like that of its line. Without a band, the result is empty."""
    spans = [span for span in _finite_spans(series) if area.x_low <= span.x <= area.x_high]
    if not spans:
        return Markup("")

    upper_edge = thin([Point(x=span.x, y=span.high) for span in spans])
    lower_edge = thin([Point(x=span.x, y=span.low) for span in spans])
    outline = [(area.x(point.x), area.y(point.y)) for point in (*upper_edge, *reversed(lower_edge))]
    return Markup(
        '<svg class="ink-{ink}" x="{left}%" y="{top}" width="{width}%" height="{height}" viewBox="0 0 100 {height}" '
        'preserveAspectRatio="none" overflow="visible">'
        '<path class="band" d="{path} Z" fill="{colour}" fill-opacity="0.14"/></svg>'
    ).format(
        ink=series.ink,
        colour=INKS[series.ink],
        left=format_coordinate(PLOT_LEFT),
        top=format_coordinate(TOP_MARGIN),
        width=format_coordinate(PLOT_WIDTH),
        height=format_coordinate(area.height),
        path=path_through(outline),
    )


def _unbroken_segments(placed: list[_PlacedPoint]) -> list[list[tuple[float, float]]]:
    """Return the positions of a line, split at each point whose y is not finite."""
    segments: list[list[tuple[float, float]]] = [[]]
    for x, y, _point in placed:
        if math.isfinite(y):
            segments[-1].append((x, y))
        elif segments[-1]:
            segments.append([])
    return [segment for segment in segments if segment]


def _draw_markers(series: Series, placed: list[_PlacedPoint], area: _PlotArea) -> list[Markup]:
    """Return a ring around the series' best point, and a cross on each of the placed points that it marks."""
    parts: list[Markup] = []
    best = next((point for point in series.points if point.x == series.best and math.isfinite(point.y)), None)
    if best is not None:
        ring = Markup('<circle class="best ink-{}" cx="{}%" cy="{}" r="7" fill="none" stroke="{}" stroke-width="2"/>')
        ring_x = format_coordinate(_chart_x(area.x(best.x)))
        ring_y = format_coordinate(TOP_MARGIN + area.y(best.y))
        parts.append(ring.format(series.ink, ring_x, ring_y, INKS[series.ink]))

    cross = Markup('<text class="tick" x="{}%" y="{}" dy="6" text-anchor="middle" font-size="18">×</text>')
    for x, y, point in placed:
        if point.x in series.marks and math.isfinite(y):
            parts.append(cross.format(format_coordinate(_chart_x(x)), format_coordinate(TOP_MARGIN + y)))
    return parts


def _draw_tooltips(
    series: Series, placed: list[_PlacedPoint], plot_height: float, *, full_height: bool
) -> list[Markup]:
    """Return an invisible hover area and a tooltip for each finite point. pictures.css shows them without a script.

    Args:
        series: The series that the points belong to.
        placed: The points that get a tooltip.
        plot_height: The plot's height in pixels.
        full_height: Whether a hover area is as high as the plot and reaches halfway to the neighbouring points.
            Otherwise it is a small circle, so that it does not cover the points of other series.
    """
    visible = [spot for spot in placed if math.isfinite(spot.y)]
    tooltips: list[Markup] = []
    for index, spot in enumerate(visible):
        if full_height:
            is_last = index + 1 == len(visible)
            left = (visible[index - 1].x + spot.x) / 2 if index else max(spot.x - 2, 0)
            right = min(spot.x + 2, 100) if is_last else (visible[index + 1].x + spot.x) / 2
            hover_area = _hover_column(left, right, plot_height)
        else:
            hover_area = _hover_circle(spot)
        tooltips.append(_tooltip(series, spot, hover_area, plot_height))
    return tooltips


def _hover_column(left: float, right: float, plot_height: float) -> Markup:
    return Markup('<rect class="hit" x="{x}%" y="{y}" width="{width}%" height="{height}" fill-opacity="0"/>').format(
        x=format_coordinate(_chart_x(left)),
        y=format_coordinate(TOP_MARGIN),
        width=format_coordinate(PLOT_WIDTH * (right - left) / 100),
        height=format_coordinate(plot_height),
    )


def _hover_circle(spot: _PlacedPoint) -> Markup:
    circle = Markup('<circle class="hit" cx="{}%" cy="{}" r="9" fill-opacity="0"/>')
    return circle.format(format_coordinate(_chart_x(spot.x)), format_coordinate(TOP_MARGIN + spot.y))


def _tooltip(series: Series, spot: _PlacedPoint, hover_area: Markup, plot_height: float) -> Markup:
    """Return a hover area with what it reveals: a vertical line, a dot, and a note on the side with more space."""
    x = _chart_x(spot.x)
    anchor, text_x = ("start", x + 1.5) if spot.x < 50 else ("end", x - 1.5)
    return Markup(
        '<g class="point ink-{ink}">'
        "{hover_area}"
        '<line x1="{x}%" x2="{x}%" y1="{top}" y2="{bottom}" opacity="0"/>'
        '<circle cx="{x}%" cy="{y}" r="4" fill="{colour}" opacity="0"/>'
        '<text x="{text_x}%" y="{text_y}" text-anchor="{anchor}" font-size="12" opacity="0">{note}</text></g>'
    ).format(
        ink=series.ink,
        colour=INKS[series.ink],
        hover_area=hover_area,
        x=format_coordinate(x),
        y=format_coordinate(TOP_MARGIN + spot.y),
        top=format_coordinate(TOP_MARGIN),
        bottom=format_coordinate(TOP_MARGIN + plot_height),
        text_x=format_coordinate(text_x),
        text_y=format_coordinate(TOP_MARGIN + 10),
        anchor=anchor,
        note=spot.point.note or f"{series.name} {spot.point.y:.4g}",
    )


def _chart_x(plot_x: float) -> float:
    """Convert a position from percent of the plot's width to percent of the whole chart's."""
    return PLOT_LEFT + PLOT_WIDTH * plot_x / 100


def strip(cells: Sequence[Cell], *, label: str, height: int = 10) -> Markup:
    """Draw a row of equal cells with tooltips, one for each round."""
    slot_percent = 100 / max(len(cells), 1)
    gap_percent = min(slot_percent * 0.22, 0.4) if len(cells) > 1 else 0
    width = format_coordinate(slot_percent - gap_percent)

    parts = [Markup('<svg class="strip" role="img" aria-label="{}" width="100%" height="{}">').format(label, height)]
    rectangle = Markup('<rect class="{}" x="{}%" width="{}%" height="{}" rx="2.5"><title>{}</title></rect>')
    for index, cell in enumerate(cells):
        x = format_coordinate(index * slot_percent)
        parts.append(rectangle.format(f"cell {cell.tone}", x, width, height, cell.title))
    return Markup("").join([*parts, Markup("</svg>")])


def axis(low: float, high: float, *, target_steps: int = 4, whole: bool = False) -> tuple[list[float], int]:
    """Choose round numbers for an axis that covers `low` to `high`. Their distance is 1, 2 or 5 times a power of ten.

    Args:
        low: The lowest value.
        high: The highest value. If it is not above `low`, the range is widened.
        target_steps: About how many steps the axis should have.
        whole: Whether the numbers must be at least 1 apart.

    Returns:
        The numbers, and how many decimals they need.
    """
    if high <= low:
        if low:
            low -= abs(low) * 0.1
            high += abs(high) * 0.1
        else:
            low, high = -0.5, 0.5

    # The factor 0.999 and the terms 1e-9 keep rounding errors from adding a step or a decimal.
    rough_step = (high - low) / target_steps
    power_of_ten = 10.0 ** math.floor(math.log10(rough_step))
    multiple = next(multiple for multiple in (1, 2, 5, 10) if multiple * power_of_ten >= rough_step * 0.999)
    step = multiple * power_of_ten
    if whole:
        step = max(step, 1.0)

    first = math.floor(low / step + 1e-9)
    last = math.ceil(high / step - 1e-9)
    decimals = max(0, -math.floor(math.log10(step) + 1e-9))
    return [index * step for index in range(first, last + 1)], decimals


def log_ticks(low: float, high: float) -> list[float]:
    """Return the ticks of a logarithmic axis between `low` and `high`. All of these are decimal logarithms.

    The ticks are at 1, 2 and 5 times the powers of ten. An axis over more than three powers of ten has only the powers,
    and one over less than one has round numbers, as a linear axis does.
    """
    if high - low < 1:
        round_numbers, _decimals = axis(10**low, 10**high, target_steps=6)
        candidates = [math.log10(number) for number in round_numbers if number > 0]
    else:
        multiples = (1.0,) if high - low > 3 else (1.0, 2.0, 5.0)
        powers = range(math.floor(low), math.ceil(high) + 1)
        candidates = [math.log10(multiple) + power for power in powers for multiple in multiples]
    return [tick for tick in candidates if low - 1e-9 <= tick <= high + 1e-9]


def thin(points: list[Point], most: int = MAX_POINTS) -> list[Point]:
    """Return at most `most` points that preserve a line's shape.

    These are both ends, and the lowest and the highest point of each of several equal parts between them. A value that
    is not finite counts as the lowest, so that gaps remain.
    """
    if len(points) <= most:
        return points

    inner = points[1:-1]
    part_count = (most - 2) // 2
    thinned = [points[0]]
    for index in range(part_count):
        start = len(inner) * index // part_count
        stop = len(inner) * (index + 1) // part_count
        part = inner[start:stop]
        lowest = min(part, key=_comparable_y)
        highest = max(part, key=_comparable_y)
        extremes_by_x = {lowest.x: lowest, highest.x: highest}  # they may be the same point
        thinned += sorted(extremes_by_x.values(), key=lambda point: point.x)
    return [*thinned, points[-1]]


def _comparable_y(point: Point) -> float:
    return point.y if math.isfinite(point.y) else -math.inf


def text_width(text: str) -> int:
    """Return the pixels to reserve for a text of size 13.

    The reader's machine chooses the font. These widths are those of DejaVu Sans, the widest usual substitute for Arial.
    """
    return math.ceil(sum(map(_character_width, text)))


def _character_width(character: str) -> float:
    if character in "mMW%" or unicodedata.east_asian_width(character) in ("W", "F"):
        return 13.0
    if character.isupper() or character in "w=<>+−≤≥":
        return 10.9
    if character in " \xa0.,:;'ijl":
        return 4.4
    if character in "()-/frt":
        return 5.4
    return 8.3


def path_through(positions: Iterable[tuple[float, float]]) -> str:
    """Return the path data of straight lines through one or more positions."""
    return "M" + " L".join(f"{format_coordinate(x)} {format_coordinate(y)}" for x, y in positions)


def format_coordinate(value: float) -> str:
    """Format a number with at most two decimals. In percent of a chart's width, that is a twentieth of a pixel."""
    return f"{value:.2f}".rstrip("0").rstrip(".")
