"""A round's timeline as SVG: a bar for each client, with a common time axis in seconds."""

from collections.abc import Sequence
from dataclasses import dataclass

from markupsafe import Markup

from .. import svg
from ..text.language import _

HEIGHT = 22.0  # pixels per row
USUAL_THICKNESS = 10.0  # pixels, of a span's bar
THICKNESS = {"waiting": 3.0, "silent": 3.0}  # of the kinds of span that are thinner
LEAST_WIDTH = 0.6  # percent; keeps very short phases visible
MARK_MARGIN = 1.7  # percent, half a mark on a phone, so that marks at the ends are not cut off


@dataclass(frozen=True, kw_only=True, slots=True)
class Span:
    """A phase from one second to another. `kind` is waiting, downloading, training, uploading, rest or silent."""

    kind: str
    since: float
    until: float
    title: str


@dataclass(frozen=True, kw_only=True, slots=True)
class Mark:
    """A point in time. `kind` is sent, lost, late or deadline."""

    kind: str
    at: float
    title: str


def bar(spans: Sequence[Span], marks: Sequence[Mark], *, end: float, label: str) -> Markup:
    """Draw one client's row, as wide as the page allows.

    Args:
        spans: The client's phases.
        marks: Its events. Those after `end` are left out.
        end: The seconds at the right edge.
        label: A description for screen readers.
    """
    opening = Markup('<svg class="gantt" role="img" aria-label="{}" width="100%" height="{}">')
    parts = [opening.format(label, _coordinate(HEIGHT))]
    parts += [_draw_span(span, end) for span in spans]
    parts += [_draw_mark(mark, _percent(mark.at, end)) for mark in marks if mark.at <= end]
    return Markup("").join([*parts, Markup("</svg>")])


def scale(*, end: float) -> Markup:
    """Draw the time axis above the rows, from 0 to `end` seconds. Beyond three minutes, it counts in minutes."""
    unit_s, unit_name = (60.0, "min") if end > 180 else (1.0, "s")
    ticks, decimals = svg.axis(0, end / unit_s, target_steps=4)
    visible_ticks = [tick for tick in ticks if tick * unit_s <= end * 0.97]

    parts = [Markup('<svg class="gantt scale" aria-hidden="true" width="100%" height="14">')]
    element = Markup('<text class="tick" x="{}%" y="11" text-anchor="{}" font-size="11">{}</text>')
    for tick in visible_ticks:
        x = 100 * tick * unit_s / end
        parts.append(element.format(_coordinate(x), _anchor(x), f"{tick:.{decimals}f} {_(unit_name)}"))
    return Markup("").join([*parts, Markup("</svg>")])


def _draw_span(span: Span, right_edge_s: float) -> Markup:
    """Return a rounded bar with a tooltip. However short or late the span is, the bar stays visible."""
    thickness = THICKNESS.get(span.kind, USUAL_THICKNESS)
    left = min(_percent(span.since, right_edge_s), 100 - LEAST_WIDTH)
    width = max(_percent(span.until, right_edge_s) - left, LEAST_WIDTH)
    return Markup(
        '<rect class="span {kind}" x="{x}%" y="{y}" width="{width}%" height="{height}" rx="{radius}">'
        "<title>{title}</title></rect>"
    ).format(
        kind=span.kind,
        x=_coordinate(left),
        y=_coordinate((HEIGHT - thickness) / 2),
        width=_coordinate(width),
        height=_coordinate(thickness),
        radius=_coordinate(min(thickness / 2, 3)),
        title=span.title,
    )


def _draw_mark(mark: Mark, x: float) -> Markup:
    """Return a line for a deadline, a dot for an update, or else a cross, so that marks differ without colours."""
    centre_x = _coordinate(min(max(x, MARK_MARGIN), 100 - MARK_MARGIN))
    centre_y = _coordinate(HEIGHT / 2)
    if mark.kind == "deadline":
        line = Markup('<line x1="{x}%" x2="{x}%" y1="1" y2="{bottom}"/>')
        shape = line.format(x=_coordinate(x), bottom=_coordinate(HEIGHT - 1))
    elif mark.kind == "sent":
        shape = Markup('<circle cx="{}%" cy="{}" r="4"/>').format(centre_x, centre_y)
    else:
        # A nested SVG is positioned in percent and drawn in pixels.
        cross = Markup('<svg x="{}%" y="{}" overflow="visible"><path d="M-4 -4l8 8m0 -8l-8 8"/></svg>')
        shape = cross.format(centre_x, centre_y)
    return Markup('<g class="mark-{}">{}<title>{}</title></g>').format(mark.kind, shape, mark.title)


def _anchor(x: float) -> str:
    """Return the alignment that keeps a text at this percentage inside the picture."""
    if x < 3:
        return "start"
    if x > 94:
        return "end"
    return "middle"


def _percent(second: float, end: float) -> float:
    """Return a time's position from 0 to 100 in a row that ends at `end` seconds."""
    return 100 * min(max(second / end, 0.0), 1.0)


def _coordinate(value: float) -> str:
    """Format a number with at most two decimals."""
    return f"{value:.2f}".rstrip("0").rstrip(".")
