"""Several line charts in one standalone SVG file, for sweeps and the examples."""

from collections.abc import Mapping, Sequence
from html import escape

from .svg import INKS, Series, line

# Heights in pixels
CHART_HEIGHT = 230
LEGEND_ROW_HEIGHT = 18
HEADING_HEIGHT = 34  # above the legend
PANEL_TITLE_HEIGHT = 20

STYLE = ".area{display:none}svg svg{overflow:visible}"  # the last tick label extends beyond its chart


def curves(
    said: str,
    panels: Mapping[str, Sequence[Series]],
    *,
    x_label: str,
    columns: int = 1,
    width: int = 760,
    log: bool = False,
) -> str:
    """Return a complete SVG file with a chart for each panel and a common legend, always in dark text on white.

    Args:
        said: The heading of the picture, which screen readers also get as its description.
        panels: The series of each chart, by the chart's title, which may be empty. Series with the same name must
            have the same ink, because they share an entry in the legend.
        x_label: The quantity on the x axes, such as "round".
        columns: The number of charts in a row.
        width: The width of the picture in pixels.
        log: Whether the y axes are logarithmic.
    """
    ink_by_name = {series.name: series.ink for panel in panels.values() for series in panel}
    dashed_names = {series.name for panel in panels.values() for series in panel if series.dashed}
    title_height = PANEL_TITLE_HEIGHT if any(panels) else 0
    charts_top = HEADING_HEIGHT + LEGEND_ROW_HEIGHT * len(ink_by_name)
    panel_width = (width - 8) / columns  # 8 pixels are reserved for the last tick label
    panel_height = CHART_HEIGHT + title_height
    rows = -(-len(panels) // columns)  # rounded up
    height = charts_top + panel_height * rows

    elements = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" height="{height}" '
        f'font-family="system-ui,sans-serif" font-size="12" role="img" aria-label="{escape(said, quote=True)}">'
        f'<style>{STYLE}</style><rect width="100%" height="100%" fill="#ffffff"/>'
        f'<text x="12" y="20" font-weight="600">{escape(said)}</text>'
    ]

    for i, (name, ink) in enumerate(ink_by_name.items()):
        legend_y = 24 + LEGEND_ROW_HEIGHT * i
        elements.append(
            f'<rect x="12" y="{legend_y + 4}" width="14" height="4" fill="{INKS[ink]}"/>'
            f'<text x="34" y="{legend_y + 11}" fill="#3f545b">{escape(name)}</text>'
        )
        if name in dashed_names:
            elements.append(f'<rect x="17" y="{legend_y + 3}" width="4" height="6" fill="#ffffff"/>')

    for i, (title, panel) in enumerate(panels.items()):
        x = panel_width * (i % columns)
        y = charts_top + panel_height * (i // columns)
        last_x = max((series.points[-1].x for series in panel if series.points), default=1.0)
        label = f"{said}: {title}" if title else said
        chart = line(
            panel, label=label, x_range=(0.0, last_x), x_label=x_label, height=CHART_HEIGHT, log=log, hover=False
        )
        if title:
            elements.append(
                f'<text x="{x + panel_width / 2:g}" y="{y + 14:g}" text-anchor="middle">{escape(title)}</text>'
            )
        elements.append(
            f'<svg x="{x:g}" y="{y + title_height:g}" width="{panel_width:g}" height="{CHART_HEIGHT}">{chart}</svg>'
        )

    return "\n".join([*elements, "</svg>\n"])


def stacked_curves(heading: str, charts: Sequence[Sequence[Series]], *, x_label: str, width: int = 760) -> str:
    """Return a complete SVG file with charts below each other. Each has its own legend, so they can share inks."""
    elements: list[str] = []
    top = 0
    for series in charts:
        chart = curves(heading, {"": series}, x_label=x_label, width=width)
        elements.append(f'<g transform="translate(0 {top})">{chart}</g>')
        top += HEADING_HEIGHT + LEGEND_ROW_HEIGHT * len(series) + CHART_HEIGHT

    opening = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {top}" width="{width}" height="{top}">'
    return "\n".join([opening, *elements, "</svg>\n"])
