"""Small bar charts: an SVG for print and browsers without scripts, with the numbers from which bars.js draws."""

import json
from collections.abc import Sequence

from markupsafe import Markup

from ..text.language import _

HEIGHT = 80  # pixels


def histogram(bars: Sequence[tuple[str, float | None]], *, label: str, reach: float = 0.0) -> Markup:
    """Draw a bar chart, as wide as the page allows.

    Args:
        bars: The name and the value of each bar. The value is None for a suppressed count, which gets no bar.
        label: A description for screen readers.
        reach: For signed values, the axis goes from -reach to reach. With 0, it goes from 0 to the largest count.
    """
    names = [name for name, _value in bars]
    values = [value for _name, value in bars]
    low = -reach
    high = reach or max(value or 1 for value in values)

    suppressed = _("suppressed")
    number_format = "+.2f" if reach else ","
    texts = [f"{name}: {suppressed if value is None else format(value, number_format)}" for name, value in bars]

    pixels_per_unit = HEIGHT / (high - low)
    slot_percent = 100 / len(bars)
    rectangle = Markup('<rect x="{:.1f}%" y="{:.1f}" width="{:.1f}%" height="{:.1f}"/>')
    rectangles: list[Markup] = []
    for index, value in enumerate(values):
        if value:
            top = (high - max(value, 0)) * pixels_per_unit  # a negative bar hangs down from 0
            height = abs(value) * pixels_per_unit
            rectangles.append(rectangle.format(index * slot_percent, top, 0.9 * slot_percent, height))

    script_data = json.dumps({"label": label, "names": names, "values": values, "texts": texts, "range": [low, high]})
    return Markup(
        '<div class="plot" data-bars="{}"><svg class="chart" role="img" aria-label="{}" width="100%" height="{}">{}'
        "</svg></div>"
    ).format(script_data, "; ".join([label, *texts]), HEIGHT, Markup("").join(rectangles))
