"""Small bar charts: an SVG for print and browsers without scripts, with the numbers from which bars.js draws."""

from __future__ import annotations

import json
from collections.abc import Sequence

from markupsafe import Markup

from ..text.language import _

HEIGHT = 80  # pixels


def histogram(bars: Sequence[tuple[str, float | None]], *, label: str, reach: float = 0.0) -> Markup:
    """bars: names and values, None where a count is hidden. reach: of an axis around 0, for signed values."""
    names = [name for name, _value in bars]
    values = [value for _name, value in bars]
    low = -reach
    high = reach or max(value or 1 for value in values)
    hidden = _("hidden")
    style = "+.2f" if reach else ","
    texts = [f"{name}: {hidden if value is None else format(value, style)}" for name, value in bars]
    scale = HEIGHT / (high - low)
    wide = 100 / len(bars)
    shapes = Markup("").join(
        Markup('<rect x="{:.1f}%" y="{:.1f}" width="{:.1f}%" height="{:.1f}"/>').format(
            at * wide, (high - max(value, 0)) * scale, 0.9 * wide, abs(value) * scale
        )
        for at, value in enumerate(values)
        if value
    )
    numbers = json.dumps({"label": label, "names": names, "values": values, "texts": texts, "range": [low, high]})
    return Markup(
        '<div class="plot" data-bars="{}"><svg class="chart" role="img" aria-label="{}" width="100%" height="{}">{}'
        "</svg></div>"
    ).format(numbers, "; ".join([label, *texts]), HEIGHT, shapes)
