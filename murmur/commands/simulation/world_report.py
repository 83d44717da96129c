"""The terminal's report of what happened in a simulated world."""

from collections.abc import Sequence

from murmur.commands.output import out, print_table
from murmur.simulation.worlds.timeline import AttemptSummary, Timeline
from murmur.web.text.labels import format_duration, many, size

MAX_ROWS = 20  # attempts in the table


def show_world(timeline: Timeline) -> None:
    """Print a table of the attempts, then duration, bytes and the clients' contributions."""
    _print_attempts(timeline.attempts)
    down_bytes, up_bytes = timeline.bytes
    out.print(
        f"{format_duration(timeline.seconds)} of simulated time, "
        f"{size(down_bytes)} to the clients, {size(up_bytes)} from them"
    )
    _print_fairness(timeline)


def _print_attempts(attempts: Sequence[AttemptSummary]) -> None:
    """Print a row for each attempt at a round, or for `MAX_ROWS` evenly spaced ones, including the first and last.

    The columns for partial and stale updates appear only if an attempt had such updates.

    "after" is the time since the run began. "asked" counts the clients whose work ended in the attempt, "heard" those
    whose updates count, "lost" those that went offline or crashed, and "late" those that were not waited for or missed
    the deadline; in a failed attempt, also those that delivered in time. "partial" counts updates from only part of
    the work, and "stale" is the updates' mean staleness. "down" and "up" are the bytes to and from the clients.
    """
    has_stale = any(attempt.staleness for attempt in attempts)
    has_partial = any(attempt.partial for attempt in attempts)

    columns = ["round", "after", "took", "asked", "heard"]
    if has_partial:
        columns.append("partial")
    columns += ["lost", "late"]
    if has_stale:
        columns.append("stale")
    columns += ["down", "up"]

    rows: list[list[object]] = []
    for attempt in attempts:
        label = attempt.n if attempt.attempt == 1 else f"{attempt.n}, attempt {attempt.attempt}"
        duration_s = attempt.ends_s - attempt.begins_s
        row: list[object] = [
            label,
            format_duration(attempt.ends_s),
            format_duration(duration_s),
            attempt.asked,
            attempt.heard,
        ]
        if has_partial:
            row.append(attempt.partial)
        row += [attempt.lost, attempt.late]
        if has_stale:
            row.append(attempt.staleness)
        row += [size(attempt.down_bytes), size(attempt.up_bytes)]
        rows.append(row)

    if len(rows) > MAX_ROWS:
        last_index = len(rows) - 1
        rows = [rows[round(step * last_index / (MAX_ROWS - 1))] for step in range(MAX_ROWS)]
    print_table("In simulated time", columns, rows)


def _print_fairness(timeline: Timeline) -> None:
    """Print how often the clients contributed, and how evenly. Jain's index is 1 if all did so equally often."""
    # "least", "median" and "most" are updates per client, and "never" counts the clients without any.
    fairness = timeline.fairness()
    never = f", {many(int(fairness['never']), 'client')} never" if fairness["never"] else ""

    least = int(fairness["least"])
    most = int(fairness["most"])
    if least == most:
        times = f"{many(most, 'time')} each"
    else:
        times = f"{least} to {most} times, {fairness['median']:g} at the median"

    out.print(
        f"Clients took part {times}{never}; Jain's index {fairness['jain']:.2f}; the slowest quarter sent "
        f"{fairness['slowest_quarter']:.0%} of the updates",
        soft_wrap=True,
    )
