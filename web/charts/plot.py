"""Line charts for pages: an SVG for print and browsers without scripts, with the numbers from which plot.js draws."""

import json
import math
from collections.abc import Sequence
from typing import Any

from markupsafe import Markup

from .. import svg


def plot(
    series: Sequence[svg.Series],
    *,
    label: str,
    x_range: tuple[float, float],
    x_label: str = "",
    x_unit: str = "",
    height: int = 230,
    log: bool = False,
    hover: bool = True,
) -> Markup:
    """Draw a line chart, and attach its numbers so that plot.js can add a crosshair, zoom and keyboard access.

    `label` is for screen readers. `x_label` stands before the first number of the x axis, and `x_unit` after each.
    `log` makes the y axis logarithmic, and `hover` adds tooltips for browsers without scripts. A chart without any
    point to draw is returned without attached numbers.
    """
    picture = svg.line(
        series, label=label, x_range=x_range, x_label=x_label, x_unit=x_unit, height=height, log=log, hover=hover
    )
    lines = [_line_data(line, log) for line in series]
    if not any(line["points"] for line in lines):
        return picture

    chart = {"label": label, "x": x_label or x_unit, "range": x_range, "height": height, "log": log, "lines": lines}
    script_data = json.dumps(chart, ensure_ascii=False, separators=(",", ":"))
    classes = "plot several" if len(series) > 1 else "plot"  # several lines differ in their dashes, not only in colour
    return Markup('<div class="{}" data-plot="{}">{}</div>').format(classes, script_data, picture)


def _line_data(series: svg.Series, log: bool) -> dict[str, Any]:
    """Return a series as plot.js reads it: thinned, and without the points that its axis can't show."""
    points: list[tuple[float, float]] = []
    for point in svg.thin(list(series.points)):
        if math.isfinite(point.y) and (point.y > 0 or not log):
            points.append((point.x, point.y))
    return {"name": series.name, "ink": series.ink, "best": series.best, "marks": series.marks, "points": points}
