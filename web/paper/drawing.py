"""The lines, texts and sizes from which figures for print are drawn, as SVG.

Lines differ in their dashes as well as their colours, for black and white. Positions are in pixels from the top left.
In a path, M moves to a point, and L, H and V draw a line, a horizontal line and a vertical line. Lowercase commands
are relative to the current point.
"""

from collections.abc import Iterable, Sequence

from markupsafe import Markup

WIDTH = 680  # of a wide figure
SMALL_WIDTH = 370  # of a small one
LINE_HEIGHT = 18  # of text
COLOURS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#000000", "#e69f00", "#56b4e9", "#777777")  # Okabe and Ito
DASHES = ("none", "7 3", "2 3", "9 3 2 3")


def polyline(points: Iterable[tuple[float, float]]) -> str:
    """Return the commands for straight lines through these positions."""
    return "M" + "L".join(f"{x:.1f} {y:.1f}" for x, y in points)


def stroke(commands: str, colour: str = "#000000", width: float = 1, dashes: str = "none") -> Markup:
    path = Markup('<path d="{}" fill="none" stroke="{}" stroke-width="{}" stroke-dasharray="{}"/>')
    return path.format(commands, colour, width, dashes)


def text_at(x: float, y: float, text: str, anchor: str = "start", *, bold: bool = False) -> Markup:
    element = Markup('<text x="{:.1f}" y="{:.1f}" text-anchor="{}" font-weight="{}">{}</text>')
    return element.format(x, y, anchor, "bold" if bold else "normal", text)


def vertical_text(x: float, y: float, text: str) -> Markup:
    """Return a text that reads upwards, centred on this position."""
    return Markup('<g transform="rotate(-90)">{}</g>').format(text_at(-y, x, text, "middle"))


def svg_file(title: str, width: int, height: int, parts: Sequence[Markup]) -> Markup:
    """Return a whole SVG file with these elements on a white background. The title is for screen readers.

    The classes let pages replace black and white by the colours of their theme.
    """
    return Markup(
        '<svg xmlns="http://www.w3.org/2000/svg" class="printable" role="img" aria-label="{title}" '
        'viewBox="0 0 {w} {h}" width="{w}" height="{h}" font-family="Helvetica, Arial, sans-serif" font-size="13" '
        'fill="#000000"><rect class="paper" width="{w}" height="{h}" fill="#ffffff"/>{parts}</svg>'
    ).format(title=title, w=width, h=height, parts=Markup("").join(parts))
