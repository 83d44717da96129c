"""Draws a partition: one bar per client with its number of examples, divided by class."""

from html import escape
from typing import Any

import numpy as np

from murmur.engine.data.partitioning import Partition, as_array

MAX_BARS = 60  # bars; of more clients, some are selected evenly from the smallest to the largest
MAX_COLOURS = 12  # classes with their own colour; the others share the last one

# Sizes in pixels
WIDTH = 760
LEFT_MARGIN = 120
BAR_HEIGHT = 12
ROW_HEIGHT = 17
TOP_MARGIN = 64

# Paul Tol's muted scheme and three more, distinguishable with colour blindness; tooltips have the figures.
COLOURS = (
    "#88ccee", "#cc6677", "#117733", "#ddcc77", "#332288", "#aa4499", "#44aa99", "#999933", "#882255", "#d95f02",
    "#7570b3", "#888888",
)  # fmt: skip
STYLE = """text{font:12px system-ui,sans-serif;fill:#1c2b2d}.dim{fill:#5d6f72}.back{fill:#fff}
@media(prefers-color-scheme:dark){text{fill:#e6eeee}.dim{fill:#93a5a8}.back{fill:#0f1517}}"""


def picture(partition: Partition, labels: Any = None) -> str:
    """Return a complete SVG file, in the reader's light or dark theme, with one bar for each client's examples.

    With `labels`, one for each example, the bars are divided by class. Of more than `MAX_BARS` clients, some are
    selected evenly from the smallest to the largest.
    """
    sizes = partition.sizes
    clients = np.arange(len(partition))
    if len(clients) > MAX_BARS:
        ranks = np.linspace(0, len(clients) - 1, MAX_BARS).round().astype(int)
        clients = np.argsort(sizes, kind="stable")[ranks]

    # K = clients, C = classes. Without labels, there is a single unnamed class.
    counts_KC = partition.counts(labels) if labels is not None else sizes[:, None]
    classes = [str(label) for label in np.unique(as_array(labels)).tolist()] if labels is not None else []

    height = TOP_MARGIN + ROW_HEIGHT * len(clients) + 24
    pixels_per_example = (WIDTH - LEFT_MARGIN - 70) / max(int(sizes.max()), 1)
    elements = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" height="{height}" '
        f'role="img" aria-label="{escape(_summarize(partition), quote=True)}">',
        f'<style>{STYLE}</style><rect class="back" width="100%" height="100%"/>',
        f'<text x="12" y="22">{escape(partition.described)}</text>',
        *_draw_legend(classes),
    ]

    # Each row has the client's name, a rectangle for each of its classes, and its size.
    for row, client in enumerate(clients):
        y = TOP_MARGIN + ROW_HEIGHT * row
        text_y = y + BAR_HEIGHT - 2
        name = partition.names[client] if partition.names else str(client)
        elements.append(
            f'<text class="dim" x="{LEFT_MARGIN - 8}" y="{text_y}" text-anchor="end">{escape(name[:16])}</text>'
        )

        x = float(LEFT_MARGIN)
        for class_index, count in enumerate(counts_KC[client].tolist()):
            if not count:
                continue
            width = count * pixels_per_example
            tooltip = f"{name}: {count} of class {classes[class_index]}" if classes else f"{name}: {count} examples"
            elements.append(
                f'<rect x="{x:.1f}" y="{y}" width="{width:.1f}" height="{BAR_HEIGHT}" fill="{_colour(class_index)}">'
                f"<title>{escape(tooltip)}</title></rect>"
            )
            x += width
        elements.append(f'<text class="dim" x="{x + 6:.1f}" y="{text_y}">{sizes[client]}</text>')
    return "\n".join([*elements, "</svg>", ""])


def _summarize(partition: Partition) -> str:
    facts = partition.facts()
    summary = f"{partition.described}: {facts['smallest']:.0f} to {facts['largest']:.0f} examples each"
    if len(partition) > MAX_BARS:
        summary += f"; {MAX_BARS} of the clients are shown"
    return summary


def _draw_legend(classes: list[str]) -> list[str]:
    elements: list[str] = []
    for class_index, name in enumerate(classes[:MAX_COLOURS]):
        x = 12 + 60 * class_index
        shares_colour = class_index == MAX_COLOURS - 1 and len(classes) > MAX_COLOURS
        label = "others" if shares_colour else name[:6]
        elements.append(f'<rect x="{x}" y="36" width="10" height="10" fill="{_colour(class_index)}"/>')
        elements.append(f'<text class="dim" x="{x + 14}" y="45">{escape(label)}</text>')
    return elements


def _colour(class_index: int) -> str:
    return COLOURS[min(class_index, MAX_COLOURS - 1)]
