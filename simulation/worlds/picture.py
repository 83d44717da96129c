"""Draws a run in a simulated world: a metric over time, the first rounds, and the clients' contributions."""

from collections.abc import Callable, Sequence
from html import escape
from itertools import pairwise

from murmur.web.svg import Point, Series, line
from murmur.web.text.labels import format_duration, many, number

from ..history import History
from .client_timing import ClientTiming
from .timeline import Timeline

MAX_CLIENTS = 40  # rows; of more clients, some are selected evenly from the fastest to the slowest
MAX_ATTEMPTS = 6  # whose client work is drawn

# Sizes in pixels
WIDTH = 760
LEFT_MARGIN = 120
RIGHT_MARGIN = 130
BAR_HEIGHT = 9
ROW_HEIGHT = 14
CHART_HEIGHT = 230
HEADER_HEIGHT = 40
TIME_LABEL_WIDTH = 64

STYLE = """text{font:12px system-ui,sans-serif;fill:#1c2b2d}.dim,.tick{fill:#5d6f72}.back{fill:#fff}
.area,.point{display:none}.rule,.close{stroke:#dfe6e6}
.train{fill:#0b6b70}.move{fill:#7fb8b6}.late{fill:#b9c3c4}.lost{fill:#c2413a}
@media(prefers-color-scheme:dark){text{fill:#e6eeee}.dim,.tick{fill:#93a5a8}.back{fill:#0f1517}
.rule,.close{stroke:#2a3638}.train{fill:#3fb4ae}.move{fill:#1f6f6d}.late{fill:#4a5759}.lost{fill:#e5766e}.stroke{stroke:#3fb4ae}.end{fill:#3fb4ae}}"""


def picture(history: History) -> str:
    """Return a complete SVG file, in the reader's light or dark theme, for the history of a run in a simulated world.

    At the top is a chart of a metric over time. Below it, each client has a row with its work in the first attempts,
    and with how often it contributed in the whole run.
    """
    timeline = history.world
    assert timeline is not None, "a run in a world has a timeline"
    clients = _clients_to_draw(timeline)
    rows_top = HEADER_HEIGHT + CHART_HEIGHT + 66
    height = rows_top + ROW_HEIGHT * len(clients) + 30
    summary = escape(_summarize(timeline), quote=True)
    chart = _draw_chart(history, timeline)
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" height="{height}" '
            f'role="img" aria-label="{summary}">',
            f'<style>{STYLE}</style><rect class="back" width="100%" height="100%"/>',
            f'<text x="12" y="22">{summary}: {escape(_chart_metric(history))}, and who did what</text>',
            f'<svg x="12" y="{HEADER_HEIGHT}" width="{WIDTH - 24}" height="{CHART_HEIGHT}">{chart}</svg>',
            *_draw_legend(rows_top - 40),
            *_draw_first_attempts(timeline, clients, rows_top),
            *_draw_contributions(timeline, clients, rows_top),
            "</svg>\n",
        ]
    )


def _summarize(timeline: Timeline) -> str:
    rounds = len(timeline.versions_s) - 1
    duration = format_duration(timeline.seconds)
    return f"{many(rounds, 'round')} of {many(len(timeline.devices), 'client')} in {duration} of the world"


def _chart_metric(history: History) -> str:
    """Return the name of the metric for the chart: accuracy if it was measured, otherwise the first one."""
    return "accuracy" if "accuracy" in history.final else next(iter(history.final), "")


def _time_unit(duration_s: float) -> tuple[str, int]:
    """Return the name and the seconds of the largest unit that fits five times into the duration."""
    for unit, unit_s in (("h", 3600), ("min", 60)):
        if duration_s >= 5 * unit_s:
            return unit, unit_s
    return "s", 1


def _draw_chart(history: History, timeline: Timeline) -> str:
    """Draw the metric of every version over the time at which the version was created."""
    name = _chart_metric(history)
    unit, unit_s = _time_unit(timeline.seconds)
    points = [
        Point(x=created_s / unit_s, y=metrics[name], note=number(metrics[name]))
        for created_s, metrics in zip(timeline.versions_s, history.versions, strict=True)
        if name in metrics
    ]

    series = [Series(name=name, points=points)]
    label = f"{name} over the time in the world"
    x_max = max(timeline.versions_s[-1] / unit_s, 1e-9)
    return str(line(series, label=label, x_range=(0, x_max), x_label=unit, height=CHART_HEIGHT))


def _clients_to_draw(timeline: Timeline) -> list[str]:
    """Return at most `MAX_CLIENTS` clients, selected evenly from the fastest to the slowest."""
    clients = sorted(timeline.devices, key=lambda client: (-timeline.devices[client].examples_per_s, client))
    if len(clients) <= MAX_CLIENTS:
        return clients
    return [clients[round(row * (len(clients) - 1) / (MAX_CLIENTS - 1))] for row in range(MAX_CLIENTS)]


def _draw_legend(y: int) -> list[str]:
    labels = {"train": "trains", "move": "loads, sends", "late": "not counted", "lost": "left or crashed"}
    elements: list[str] = []
    for position, (css_class, label) in enumerate(labels.items()):
        x = LEFT_MARGIN + 110 * position
        elements.append(f'<rect class="{css_class}" x="{x}" y="{y - 9}" width="10" height="10"/>')
        elements.append(f'<text class="dim" x="{x + 14}" y="{y}">{label}</text>')
    elements.append(f'<text class="dim" x="{WIDTH - RIGHT_MARGIN + 12}" y="{y}">heard of asked</text>')
    return elements


def _draw_first_attempts(timeline: Timeline, clients: Sequence[str], top: int) -> list[str]:
    """Return the SVG elements for the clients' work in the first attempts: one row per client, from y = `top` down."""
    if not timeline.attempts:
        return []
    attempts = timeline.attempts[:MAX_ATTEMPTS]
    # An attempt's times count from the start of the run, but a client's timing has the world's time.
    end_s = max(attempts[-1].ends_s, 1e-9)
    pixels_per_s = (WIDTH - LEFT_MARGIN - RIGHT_MARGIN) / end_s
    bottom = top + ROW_HEIGHT * len(clients)

    def x_of(at_s: float) -> float:
        """Return the position of a time in the world, limited to the span that is drawn."""
        return LEFT_MARGIN + min(max(at_s - timeline.began_s, 0.0), end_s) * pixels_per_s

    # A vertical line at the end of each attempt, with its time if there is space for it.
    elements = list[str]()
    last_label_x = float(LEFT_MARGIN)
    for attempt in attempts:
        x = LEFT_MARGIN + attempt.ends_s * pixels_per_s
        elements.append(f'<line class="close" x1="{x:.1f}" x2="{x:.1f}" y1="{top - 4}" y2="{bottom}"/>')
        if x - last_label_x > TIME_LABEL_WIDTH:
            last_label_x = x
            elements.append(
                f'<text class="dim" x="{x:.1f}" y="{bottom + 14}" text-anchor="end">'
                f"{format_duration(attempt.ends_s)}</text>"
            )

    # Each client's name, then its bars.
    row_y = {client: top + ROW_HEIGHT * row for row, client in enumerate(clients)}
    elements += [
        f'<text class="dim" x="{LEFT_MARGIN - 8}" y="{y + BAR_HEIGHT}" text-anchor="end">{escape(client[:16])}</text>'
        for client, y in row_y.items()
    ]
    for n, timing, outcome in timeline.timings:  # n is the round; the outcome "heard" means that it counted
        if timing.client in row_y and timing.begins_s - timeline.began_s < end_s:
            elements.append(_draw_bar(n, timing, outcome, row_y[timing.client], x_of))
    return elements


def _draw_bar(n: int, timing: ClientTiming, outcome: str, y: int, x_of: Callable[[float], float]) -> str:
    """Draw a client's work in round n: download, training and upload if its update counted, otherwise a single bar.

    `outcome` is "heard", "late" or "lost". `x_of` converts a time to a position.
    """
    # The start and the CSS class of each phase.
    phases = [(timing.begins_s, outcome)]
    if outcome == "heard":
        phases = [(timing.begins_s, "move"), (timing.downloaded_s, "train"), (timing.trained_s, "move")]

    rectangles = ""
    for (start_s, css_class), (end_s, _) in pairwise([*phases, (timing.ends_s, "")]):
        x = x_of(start_s)
        width = max(x_of(end_s) - x, 0.4)  # even the shortest phase is visible
        rectangles += f'<rect class="{css_class}" x="{x:.1f}" y="{y}" width="{width:.1f}" height="{BAR_HEIGHT}"/>'

    tooltip = f"{timing.client}, round {n}: {outcome}, {format_duration(timing.ends_s - timing.begins_s)}"
    return f"<g>{rectangles}<title>{escape(tooltip)}</title></g>"


def _draw_contributions(timeline: Timeline, clients: Sequence[str], top: int) -> list[str]:
    """Return the SVG elements for the right margin: how often each client's update counted, of the times it worked."""
    max_asked = max((timeline.asked[client] for client in clients), default=0) or 1
    max_width = RIGHT_MARGIN - 70
    x = WIDTH - RIGHT_MARGIN + 12

    elements: list[str] = []
    for row, client in enumerate(clients):
        y = top + ROW_HEIGHT * row
        asked = timeline.asked[client]
        counted = timeline.heard[client]
        for css_class, count in (("late", asked), ("train", counted)):  # the second bar covers part of the first
            width = max_width * count / max_asked
            elements.append(f'<rect class="{css_class}" x="{x}" y="{y}" width="{width:.1f}" height="{BAR_HEIGHT}"/>')
        elements.append(f'<text class="dim" x="{WIDTH - 54}" y="{y + BAR_HEIGHT}">{counted} of {asked}</text>')
    return elements
