"""Prints what happened in a simulated world."""

from __future__ import annotations

from murmur.output import out, print_table
from murmur.simulation.worlds.timeline import Timeline
from murmur.web.text.labels import many, size, took

SHOWN = 20  # maximum number of attempts in the table, evenly selected


def show_world(timeline: Timeline) -> None:
    """Print a table of the attempts, then duration, bytes and the clients' contributions."""
    attempts = timeline.attempts
    stale = any(a.staleness for a in attempts)
    partial = any(a.partial for a in attempts)
    names = ["round", "after", "took", "asked", "heard", *(["partial"] if partial else ()), "lost", "late"]
    names += ["stale"] if stale else []
    rows = [
        (
            a.n if a.attempt == 1 else f"{a.n}, attempt {a.attempt}",
            took(a.ends_s),
            took(a.ends_s - a.begins_s),
            a.asked,
            a.heard,
            *((a.partial,) if partial else ()),
            a.lost,
            a.late,
            *((a.staleness,) if stale else ()),
            size(a.down_bytes),
            size(a.up_bytes),
        )
        for a in attempts
    ]
    if len(rows) > SHOWN:
        rows = [rows[round(i * (len(rows) - 1) / (SHOWN - 1))] for i in range(SHOWN)]
    print_table("In simulated time", (*names, "down", "up"), rows)
    down, up = timeline.bytes
    out.print(f"{took(timeline.seconds)} of simulated time, {size(down)} to the clients, {size(up)} from them")
    fair = timeline.fairness()
    never = f", {many(int(fair['never']), 'client')} never" if fair["never"] else ""
    least = int(fair["least"])
    most = int(fair["most"])
    times = (
        f"{many(most, 'time')} each" if least == most else f"{least} to {most} times, {fair['median']:g} at the median"
    )
    out.print(
        f"Clients took part {times}{never}; Jain's index {fair['jain']:.2f}; the slowest quarter sent "
        f"{fair['slowest_quarter']:.0%} of the updates",
        soft_wrap=True,
    )
