"""Line charts for pages: an SVG for print and browsers without scripts, with the numbers from which plot.js draws."""

from __future__ import annotations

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
) -> Markup:
    """A chart with a crosshair, zoom and keyboard access; arguments as for `svg.line`."""
    picture = svg.line(series, label=label, x_range=x_range, x_label=x_label, x_unit=x_unit, height=height, log=log)
    lines: list[dict[str, Any]] = []
    for s in series:
        points = [(p.x, p.y) for p in svg.thin(list(s.points)) if math.isfinite(p.y) and (p.y > 0 or not log)]
        lines.append({"name": s.name, "ink": s.ink, "best": s.best, "marks": s.marks, "points": points})
    if not any(line["points"] for line in lines):
        return picture
    told = {"label": label, "x": x_label or x_unit, "range": x_range, "height": height, "log": log, "lines": lines}
    numbers = json.dumps(told, ensure_ascii=False, separators=(",", ":"))
    return Markup('<div class="plot" data-plot="{}">{}</div>').format(numbers, picture)
