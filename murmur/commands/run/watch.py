"""Follows a run to its end: a live view on a terminal, otherwise one line per round, or JSON Lines."""

from __future__ import annotations

import threading
import time
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from datetime import UTC, datetime

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table

from murmur.client import Client
from murmur.output import FAILED, out, plain, print_json
from murmur.protocol.errors import MurmurError, Unavailable
from murmur.protocol.messages import OF_TRAINING
from murmur.protocol.recipe_sections import CLIPPED, clipped_tensors
from murmur.protocol.views import EventView, RoundView, RunDetail, RunView
from murmur.web.run.attention import NAMES_STATE, failure, standing
from murmur.web.text.reasons import told
from murmur.web.text.refusals import in_words
from murmur.web.text.waits import wait_lines

EVERY_S = 1.0  # between two updates of the clients' progress
SHOWN = 20  # clients in the live view
TICKS = "▁▂▃▄▅▆▇█"
TONES = {"ok": "green", "bad": "red", "warn": "yellow", "live": "cyan"}


def watch(client: Client, run_id: str, *, as_json: bool, timeout_s: float | None = None, started: bool = False) -> int:
    """Follow a run to its end and print it. Returns the exit code; raises TimeoutError after `timeout_s` seconds.

    started: by this command, so a coordinator that is away will be back.
    """
    detail = _once_there(client, run_id) if started else client.run(run_id, rounds=1)
    state = detail.run.state
    if as_json:
        for event in client.watch(run_id, timeout_s=timeout_s):
            print_json(event.model_dump(mode="json"))
            state = _state(event, state)
    else:
        for _event, after in follow(client, detail, timeout_s=timeout_s):
            state = after
        detail = _once_there(client, run_id)
        latest = ", ".join(f"{name} {value:.4g}" for name, value in sorted(detail.run.latest.items()))
        out.print(f"{plain(stands(detail.run))}  {latest}".rstrip(), soft_wrap=True)
        if cause := failure(detail.run):
            out.print(plain(cause), soft_wrap=True)
    return 0 if state == "finished" else FAILED


def _once_there(client: Client, run_id: str, before: int | None = None) -> RunDetail:
    """The run, as soon as the coordinator answers: it may be restarted at any time."""
    while True:
        try:
            return client.run(run_id, rounds=1, before=before)
        except Unavailable:
            time.sleep(EVERY_S)


def stands(run: RunView) -> str:
    """The same as a sentence about the run."""
    return f"{run.id} {'' if run.state == 'failed' else 'is '}{standing(run)}"


def kind(run: RunView) -> str:
    """Whether a run's updates are masked, and whether its clients are simulated."""
    groups = run.recipe.secure.groups
    masked = f"masked in {groups} groups" if groups else "masked" if run.recipe.secure.on else "plain"
    return f"{masked}, simulated" if run.simulation else masked


def follow(
    client: Client, detail: RunDetail, screen: Console = out, *, timeout_s: float | None = None
) -> Generator[tuple[EventView, str]]:
    """Yield each event of the run with the run's state, while a live view, or lines without a terminal, show it."""
    run = detail.run
    state = detail.run.state
    known = None
    with _board(client, detail, screen):
        for event in client.watch(run.id, timeout_s=timeout_s):
            state = _state(event, state)
            if event.kind == "phase" and event.data["state"] == "committed" and (n := event.data["round"]):
                if known is None or not (known.current and known.current.n > n):
                    known = _once_there(client, run.id, before=n + 1)  # has the metrics from this round on
                screen.print(_committed(known, n, final="final" in event.data), soft_wrap=True)
            for line in _lines(event, run.rounds, live=screen.is_terminal):
                screen.print(line, soft_wrap=True)
            yield event, state


def _committed(detail: RunDetail, n: int, *, final: bool) -> str:
    """The line of round n. Its clients measured the version before it, and their training.

    final: it was the final evaluation before the run got more rounds.
    """
    run = detail.run
    total = (
        f"at most {run.rounds}"
        if run.recipe.stop.patience or run.recipe.run_kind.rules.rounds_are_limit
        else run.rounds
    )
    parts = ["final evaluation done" if final or n > run.rounds else f"round {n} of {total} committed"]
    for title, version, training in (("", n, True), (f"version {n - 1}: ", n - 1, False)):
        points = [p for p in detail.metrics if p.version == version and (p.name in OF_TRAINING) == training]
        if points and run.recipe.metrics and not (final and training):
            parts.append(title + ", ".join(f"{p.name} {p.value:.4g}" for p in points))
    return plain("  ".join(parts))


def _lines(event: EventView, rounds: int, *, live: bool) -> Iterator[str]:
    """The output for an event; omits what the live view shows."""
    data = event.data
    round_n = event.data.get("round", 0)
    if event.kind == "phase" and "withheld" in data:
        yield "[yellow]version 0[/]: its metrics are withheld, because with its earlier ones they would reveal a site's"
    elif event.kind == "phase" and not live:
        final = round_n > rounds or "final" in data
        if data["state"] in ("selecting", "revealing") and data.get("reason"):
            where = "final evaluation" if final else f"round {round_n}" if round_n else "first model"
            yield f"{where} waits: {plain(told(event.why))}"
    elif event.kind == "client" and data.get("state") in ("failed", "dropped"):
        yield f"[yellow]{plain(data['client'])}[/]: {plain(in_words(event.why))}"
    elif event.kind == "model" and "client" in data:
        yield f"first model created by {plain(data['client'])}"
    elif event.kind == "model" and "unmoved" in data:
        yield f"[yellow]round {data['version']}[/] changed no weight: see train.precision"
    elif event.kind == "model" and (clipped := data.get("clipped", 0.0)) > CLIPPED:
        where = f" of {plain(names)}" if (names := clipped_tensors(data)) else ""
        yield f"[yellow]round {data['version']}[/]: {clipped:.2%} of the values{where} were clipped"
    elif event.kind == "model" and "capped" in data:
        yield f"[yellow]round {data['version']}[/]: the weight of large clients was capped: see strategy.max_weight"
    elif event.kind == "run" and (said := _pause(event)):
        yield said


def _pause(event: EventView) -> str:
    """Text for pausing or resuming; empty for any other event. Starting a run names it, resuming does not."""
    by = plain(event.data.get("by", ""))
    reason = plain(told(event.why))
    if event.data.get("state") == "paused":
        return f"[yellow]{reason}[/]" if event.why.code in NAMES_STATE else f"[yellow]paused: {reason}[/]"
    if event.data.get("state") == "running" and "name" not in event.data:
        return f"resumed by {'the coordinator' if by == 'coordinator' else by}"
    return ""


def _state(event: EventView, before: str) -> str:
    return event.data.get("state", before) if event.kind == "run" else before


def log_line(event: EventView, rounds: int) -> str:
    """One line for an event: time and text. rounds: number of the run's rounds."""
    from murmur.web.text import labels

    sentence, tone = labels.event(event, {event.run or "": rounds})
    colour = TONES.get(tone, "default")
    return f"[dim]{event.at.astimezone():%F %T}[/]  [{colour}]{plain(sentence)}[/]"


@contextmanager
def _board(client: Client, detail: RunDetail, screen: Console) -> Generator[None]:
    """The run's live view at the bottom of a terminal, updated every second; otherwise a line for each new wait."""
    ended = threading.Event()
    printed = set[tuple[int, str]]()
    view = Live(board(detail, datetime.now(UTC)), console=screen, auto_refresh=False) if screen.is_terminal else None
    with view or nullcontext():

        def look() -> None:
            with suppress(MurmurError):  # the coordinator may be unavailable for a while, as for the events
                now = client.run(detail.run.id, rounds=1)
                if view:
                    return view.update(board(now, datetime.now(UTC)), refresh=True)
                for line in wait_lines(now.waits):
                    if (now.run.round, line) not in printed:
                        printed.add((now.run.round, line))
                        screen.print(f"waiting for {plain(line)}", soft_wrap=True)

        def keep_looking() -> None:
            while not ended.wait(EVERY_S):
                look()

        looker = threading.Thread(target=keep_looking, daemon=True)
        looker.start()
        try:
            yield
        finally:
            ended.set()
            looker.join()
        if view:
            look()  # the final view shows the result


def board(detail: RunDetail, now: datetime) -> RenderableType:
    """A summary of a run: rounds, remaining time, metric, epsilon, and each client of the round."""
    run = detail.run
    current = detail.current
    secure = run.recipe.secure.on
    rows: list[RenderableType] = [f"[bold]{run.id}[/]  {run.recipe.strategy.name}, {kind(run)}, {plain(standing(run))}"]
    bar = Table.grid(padding=(0, 2))
    bar.add_row(
        ProgressBar(total=run.rounds, completed=run.round, width=40),
        f"{run.round} of {run.rounds} rounds",
        _left(run, now),
        f"[dim]{_phase(current)}[/]" if current and not run.over else "",
    )
    rows.append(bar)
    if line := _metric(detail):
        rows.append(line)
    if run.privacy:
        rows.append(plain(run.privacy.text))
    if current and current.n and current.assignments and not run.over:
        rows.append(_clients(current, secure=secure))
    return Group(*rows, *(f"[yellow]{plain(line)}[/]" for line in wait_lines(detail.waits)))


def _phase(current: RoundView) -> str:
    said = told(current.why) if current.state == "selecting" and current.reason else current.state
    what = "first model: " if current.n == 0 else "final evaluation: " if current.kind == "evaluate" else ""
    return what + plain(said)


def _left(run: RunView, now: datetime) -> str:
    if run.over or not 0 < run.round < run.rounds:
        return ""
    left_s = (now - run.created_at).total_seconds() / run.round * (run.rounds - run.round)
    minutes, seconds = divmod(round(left_s), 60)
    return f"[dim]about {minutes // 60}:{minutes % 60:02}:{seconds:02} left[/]"


def _metric(detail: RunDetail) -> str:
    """The first available metric of the recipe by version, preferably accuracy."""
    known = {point.name for point in detail.metrics}
    name = next((n for n in ("accuracy", *detail.run.recipe.metrics) if n in known), "")
    values = [p.value for p in sorted(detail.metrics, key=lambda p: p.version) if p.name == name]
    return f"{plain(name)} {values[-1]:.4g}  [cyan]{sparkline(values)}[/]" if values else ""


def sparkline(values: Sequence[float], width: int = 40) -> str:
    """The last `width` values as a row of bars, scaled from the lowest to the highest."""
    shown = values[-width:]
    low = min(shown)
    span = max(shown) - min(shown)
    return "".join(TICKS[round((v - low) / span * (len(TICKS) - 1)) if span else 0] for v in shown)


def _clients(current: RoundView, *, secure: bool) -> Table:
    from murmur.web.text.labels import assignment

    table = Table.grid(padding=(0, 2))
    assignments = current.assignments
    for a in assignments[:SHOWN]:
        word, tone = assignment(a, secure=secure, evaluate=current.kind == "evaluate")
        colour = TONES.get(tone, "dim")
        part = ProgressBar(total=a.steps, completed=a.step, width=20) if a.phase == "training" and a.steps else ""
        table.add_row(plain(a.client), f"[{colour}]{plain(word)}[/]", part)
    if len(assignments) > SHOWN:
        table.add_row(f"[dim]and {len(assignments) - SHOWN} more[/]", "", "")
    return table
