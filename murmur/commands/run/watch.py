"""Following a run to its end: a live view on a terminal, otherwise one line per round, or JSON Lines."""

import threading
import time
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table

from murmur.client import Client
from murmur.commands.output import FAILED, out, plain, print_json
from murmur.commands.run.other_start import instead_of_waiting
from murmur.commands.run.remarks import NewRemarks
from murmur.commands.run.round_lines import RoundLines
from murmur.protocol.errors import MurmurError, Unavailable
from murmur.protocol.reasons import SCRIPT_LIMITS
from murmur.protocol.recipes.auto import DRIFT_WARNING
from murmur.protocol.recipes.privacy import coarse_tensors
from murmur.protocol.run_length import describe_progress, expected_rounds, remaining_s
from murmur.protocol.views import AssignmentView, EventView, RoundView, RunDetail, RunView
from murmur.web.run.attention import REASONS_NAMING_STATE, describe_failure, describe_run_state
from murmur.web.run.summary import describe_preparation
from murmur.web.run.wait_log import outlook_lines
from murmur.web.text.events import describe_event
from murmur.web.text.reasons import translate_reason
from murmur.web.text.refusals import client_reason_text

REFRESH_INTERVAL_S = (
    1.0  # between two updates of the clients' progress, and between two attempts to reach the coordinator
)
MAX_CLIENT_ROWS = 20  # in the live view
PACE_ROUNDS = 6  # read for the remaining time; few, because each comes with all its clients
BAR_WIDTH = 24  # characters; the rest of its line then fits into 80
SPARKLINE_BARS = "▁▂▃▄▅▆▇█"
TONE_COLOURS = {"ok": "green", "bad": "red", "warn": "yellow", "live": "cyan"}


def watch(
    client: Client,
    run_id: str,
    *,
    as_json: bool,
    timeout_s: float | None = None,
    started: bool = False,
    data: Path | None = None,
    seen: RunView | None = None,
    compares_sites: bool = False,
) -> int:
    """Follow a run to its end, and print its progress and its outcome.

    Args:
        client: The connection to the coordinator.
        run_id: The run's id.
        as_json: Print each event as a line of JSON instead.
        timeout_s: How long to follow the run; None for no limit.
        started: This command has started the run. A coordinator that does not answer at first is then waited for.
        data: The option --data, for the commands that are suggested.
        seen: The run when its notes were printed, if that was earlier.
        compares_sites: Warn if the sites' arguments differ. They can't if one command has set up all sites.

    Returns:
        The exit code: 0 if the run finished, and 1 if it ended in another way, or its further rounds failed.

    Raises:
        TimeoutError: The run did not end within `timeout_s` seconds.
    """
    detail = _fetch_run_when_available(client, run_id) if started else client.run(run_id, rounds=1)
    state = detail.run.state

    if as_json:
        for event in client.watch(run_id, timeout_s=timeout_s):
            print_json(event.model_dump(mode="json"))
            state = _state_after(event, state)
    else:
        remarks = NewRemarks(seen or detail.run, compares_sites=compares_sites)
        for event, new_state in follow(client, detail, timeout_s=timeout_s, data=data):
            state = new_state
            if _may_bring_remarks(event):
                remarks.print(_fetch_run_when_available(client, run_id).run)
        detail = _fetch_run_when_available(client, run_id)
        remarks.print(detail.run)

        # A site's error comes first, because the run's own reason is only its consequence.
        if cause := describe_failure(detail.run):
            out.print(plain(cause), soft_wrap=True)
        latest_metrics = ", ".join(f"{name} {value:.4g}" for name, value in sorted(detail.run.latest.items()))
        if (result := detail.run.result_version) != detail.run.version:
            latest_metrics = f"its model is version {result}"
        out.print(f"{plain(describe_state(detail.run))}  {latest_metrics}".rstrip(), soft_wrap=True)
        if suggestion := instead_of_waiting(detail, data):
            out.print(plain(suggestion), soft_wrap=True)
    if state != "finished":
        return FAILED
    return FAILED if _fetch_run_when_available(client, run_id).run.has_failed_extension else 0


def _may_bring_remarks(event: EventView) -> bool:
    """Return whether the run may have learned something about itself. After round 1, only its rounds change."""
    if event.kind == "phase":
        begins_training = event.data.get("round") == 1 and event.data["state"] == "collecting"
        return begins_training or event.why.code in SCRIPT_LIMITS
    return event.kind == "model" and event.data["version"] <= 1


def _fetch_run_when_available(client: Client, run_id: str, before: int | None = None) -> RunDetail:
    """Return a run with its newest round, or that before the round `before`, as soon as the coordinator answers.

    The coordinator may be restarted at any time, so this waits without a limit.
    """
    while True:
        try:
            return client.run(run_id, rounds=1, before=before)
        except Unavailable:
            time.sleep(REFRESH_INTERVAL_S)


def describe_state(run: RunView) -> str:
    """Return a sentence with a run's id and state, such as "heart-1a2b is running" or "heart-1a2b failed: …"."""
    verb = "" if run.state == "failed" else "is "
    return f"{run.id} {verb}{describe_run_state(run)}"


def describe_updates(run: RunView) -> str:
    """Say whether a run's updates are masked, and whether its clients are simulated."""
    secure = run.recipe.secure
    if secure.groups:
        masking = f"masked in {secure.groups} groups"
    elif secure.on:
        masking = "masked"
    else:
        masking = "plain"
    return f"{masking}, simulated" if run.simulation else masking


def follow(
    client: Client,
    detail: RunDetail,
    screen: Console = out,
    *,
    timeout_s: float | None = None,
    data: Path | None = None,
) -> Generator[tuple[EventView, str]]:
    """Yield each event of a run with the run's state after it, and show the run's progress on `screen` meanwhile.

    Committed rounds and notable events get a line each. A terminal also has a live view below these lines.

    Raises:
        TimeoutError: The run did not end within `timeout_s` seconds.
    """
    run = detail.run
    state = detail.run.state
    round_lines = RoundLines(partial(_fetch_run_when_available, client, run.id))
    # The rounds of an analysis have no metrics, so the live view says everything about them.
    prints_rounds = not (screen.is_terminal and run.recipe.run_kind.rules.rounds_are_limit)
    with _live_view(client, detail, screen, data):
        for event in client.watch(run.id, timeout_s=timeout_s):
            state = _state_after(event, state)

            if prints_rounds:
                for line in round_lines.after(event):
                    screen.print(plain(line), soft_wrap=True)
            for line in _event_lines(event, run.rounds, live=screen.is_terminal):
                screen.print(line, soft_wrap=True)
            yield event, state


def _event_lines(event: EventView, rounds: int, *, live: bool) -> Iterator[str]:
    """Yield the line for an event that a user should know of, and nothing for any other.

    Args:
        event: An event of the run.
        rounds: The run's number of rounds.
        live: There is a live view, which already shows why a round waits.
    """
    # "phase" events are about a round, "client" about one client's part in it, and "model" about a new version.
    # "final" marks the final evaluation of a run that was extended later.
    data = event.data
    round_n = event.data.get("round", 0)
    if event.kind == "phase" and "withheld" in data:
        yield (
            "before training: not shown. Nearly the same sites have measured this model before, and the difference "
            "would reveal a site's results. The training is not affected"
        )
    elif event.kind == "phase" and not live:
        if round_n > rounds or "final" in data:
            round_name = "final evaluation"
        elif round_n:
            round_name = f"round {round_n}"
        else:
            round_name = "preparing"
        if data["state"] in ("selecting", "revealing") and data.get("reason"):
            yield f"{round_name} waits: {plain(translate_reason(event.why))}"
        elif data["state"] == "keys" and data.get("reason"):
            yield f"{round_name}: {plain(translate_reason(event.why))}"
    elif event.kind == "client" and data.get("state") in ("failed", "dropped"):
        if event.why.code not in SCRIPT_LIMITS:  # the run says that once
            yield f"[yellow]{plain(data['client'])}[/]: {plain(client_reason_text(event.why))}"
    elif event.kind == "model" and (remark := _new_version_line(data)):
        yield remark
    elif event.kind == "run" and (line := _pause_or_resume_line(event)):
        yield line


def _new_version_line(data: Mapping[str, Any]) -> str:
    """Return the first remark that applies to the data of a new version's event, or "" if none does."""
    if "chosen" in data:
        return "first model created from the chosen one"
    if "client" in data:
        return f"first model created by {plain(data['client'])}"
    if "unmoved" in data:
        return f"[yellow]round {data['version']}[/] changed no weight: check the task's training"
    if "capped" in data:
        return f"[yellow]round {data['version']}[/]: the weight of large clients was capped: see strategy.max_weight"
    if tensor_names := coarse_tensors(data):
        error = f"the change of {plain(tensor_names)} has a rounding error of {data['rounding']:.0%}"
        return f"[yellow]round {data['version']}[/]: {error}: lower secure.clip_value"
    if "drifts" in data:
        return f"[yellow]round {data['version']}[/]: {DRIFT_WARNING}"
    return ""


def _pause_or_resume_line(event: EventView) -> str:
    """Return the line for an event that pauses or resumes a run, and "" for any other."""
    by = plain(event.data.get("by", ""))
    reason = plain(translate_reason(event.why))
    if event.data.get("state") == "paused":
        # Some reasons already begin with the state, as in "paused by ada".
        return f"[yellow]{reason}[/]" if event.why.code in REASONS_NAMING_STATE else f"[yellow]paused: {reason}[/]"
    if event.data.get("state") == "running" and "name" not in event.data:  # only the start of a run names it
        return f"resumed by {'the coordinator' if by == 'coordinator' else by}"
    return ""


def _state_after(event: EventView, before: str) -> str:
    """Return a run's state after an event, given its state before."""
    return event.data.get("state", before) if event.kind == "run" else before


def log_line(event: EventView, rounds: int) -> str:
    """Return an event's line in a log, with its local time. `rounds` is the run's number of rounds."""

    sentence, tone = describe_event(event, {event.run or "": rounds})
    colour = TONE_COLOURS.get(tone, "default")
    return f"[dim]{event.at.astimezone():%F %T}[/]  [{colour}]{plain(sentence)}[/]"


@contextmanager
def _live_view(client: Client, detail: RunDetail, screen: Console, data: Path | None) -> Generator[None]:
    """Keep a run's status current while the block runs, from a thread that asks the coordinator every second.

    A terminal shows the board at its bottom. Any other screen gets a line for each site that is not working, once
    per round and reason. Both get a line as soon as a site reports other columns or classes, or if another
    command would not have to wait.
    """
    ended = threading.Event()
    printed_waits = set[tuple[int, str]]()  # the round and the line
    printed_warnings = set[str]()
    live = Live(board(detail, datetime.now(UTC)), console=screen, auto_refresh=False) if screen.is_terminal else None

    is_away = False

    def fetch() -> RunDetail:
        nonlocal is_away
        try:
            latest = client.run(detail.run.id, rounds=PACE_ROUNDS if live else 1)
        except Unavailable:
            if not is_away:
                screen.print("[yellow]the coordinator does not answer[/]: waiting for it; sites keep training")
            is_away = True
            raise
        if is_away:
            screen.print("the coordinator is back")
        is_away = False
        return latest

    def refresh() -> None:
        with suppress(MurmurError):  # the coordinator may be unavailable for a while, as for the events
            latest = fetch()
            suggestion = "" if latest.run.over else instead_of_waiting(latest, data)  # `watch` ends with it
            if suggestion and suggestion not in printed_warnings:
                printed_warnings.add(suggestion)
                screen.print(plain(suggestion), soft_wrap=True)
            if live:
                return live.update(board(latest, datetime.now(UTC)), refresh=True)
            for line in outlook_lines(latest, with_cause=False):  # an event has the cause
                if (latest.run.round, line) not in printed_waits:
                    printed_waits.add((latest.run.round, line))
                    screen.print(plain(line), soft_wrap=True)

    def refresh_until_ended() -> None:
        while not ended.wait(REFRESH_INTERVAL_S):
            refresh()

    with live or nullcontext():
        refresher = threading.Thread(target=refresh_until_ended, daemon=True)
        refresher.start()
        try:
            yield
        finally:
            ended.set()
            refresher.join()
        if live:
            refresh()  # the final view shows the result


def board(detail: RunDetail, now: datetime) -> RenderableType:
    """Return a run's live view: rounds, remaining time, metric, epsilon, the round's clients, and what it waits for."""
    run = detail.run
    current = detail.current
    secure = run.recipe.secure.on
    title = f"[bold]{run.id}[/]  {run.recipe.strategy.name}, {describe_updates(run)}, {plain(describe_run_state(run))}"
    rows: list[RenderableType] = [title]

    progress_row = Table.grid(padding=(0, 2))
    progress_row.add_row(
        ProgressBar(total=expected_rounds(run), completed=run.round, width=BAR_WIDTH),
        describe_progress(run),
        _describe_time_left(detail, now),
        f"[dim]{_describe_phase(current)}[/]" if current and not run.over else "",
    )
    rows.append(progress_row)

    if line := _metric_line(detail):
        rows.append(line)
    if run.privacy:
        rows.append(plain(run.privacy.text))
    # Round 0 only creates the first model, so it has no table.
    if current and current.n and current.assignments and not run.over:
        rows.append(_client_table(current, now, secure=secure))
    # A line for each site that is not working, with the reason.
    rows += [f"[yellow]{plain(line)}[/]" for line in outlook_lines(detail, with_cause=False)]
    return Group(*rows)


def _describe_phase(current: RoundView) -> str:
    """Return the state of the current round, or the reason why it waits for clients."""
    is_waiting = current.state in ("selecting", "collecting") and current.reason
    phase = translate_reason(current.why) if is_waiting else current.state
    if current.n == 0:
        return f"preparing: {plain(phase if is_waiting else describe_preparation(current))}"
    if current.kind == "evaluate":
        return f"final evaluation: {plain(phase)}"
    return plain(phase)


def _describe_time_left(detail: RunDetail, now: datetime) -> str:
    """Return a run's remaining time, or "" if there is no estimate."""
    left_s = remaining_s(detail, now)
    if not left_s:
        return ""
    minutes, seconds = divmod(round(left_s), 60)
    hours, minutes = divmod(minutes, 60)
    return f"[dim]about {hours}:{minutes:02}:{seconds:02} left[/]"


def _metric_line(detail: RunDetail) -> str:
    """Return the latest value and a sparkline of accuracy, or else of the recipe's first measured metric, or ""."""
    measured = {point.name for point in detail.metrics}
    metric = next((name for name in ("accuracy", *detail.run.recipe.metrics) if name in measured), "")
    points = sorted(detail.metrics, key=lambda point: point.version)
    points = [point for point in points if point.name == metric]
    if not points:
        return ""

    latest = points[-1]
    when = f"after round {latest.version}" if latest.version else "before training"
    bars = sparkline([point.value for point in points])
    return f"{plain(metric)} {latest.value:.4g} {when}  [cyan]{bars}[/]"


def sparkline(values: Sequence[float], width: int = 40) -> str:
    """Return the last `width` values as a row of bars, scaled from the lowest to the highest."""
    recent = values[-width:]
    low = min(recent)
    span = max(recent) - low
    tallest = len(SPARKLINE_BARS) - 1
    heights = [round((value - low) / span * tallest) if span else 0 for value in recent]
    return "".join(SPARKLINE_BARS[height] for height in heights)


def describe_pace(assignment: AssignmentView, now: datetime) -> str:
    """Return a client's device and the time since its last step; empty unless it trains."""
    from murmur.web.text import labels

    if pace := labels.pace(assignment):
        text, since = pace
        return text.format(span=labels.span((now - since).total_seconds()))
    return ""


def _client_table(current: RoundView, now: datetime, *, secure: bool) -> Table:
    """Return a table of what the round's first clients are doing, with a progress bar for those that are training."""
    from murmur.web.text import labels

    table = Table.grid(padding=(0, 2))
    assignments = current.assignments
    for assignment in assignments[:MAX_CLIENT_ROWS]:
        status, tone = labels.assignment(assignment, secure=secure, evaluate=current.kind == "evaluate")
        colour = TONE_COLOURS.get(tone, "dim")
        progress: RenderableType = ""
        if assignment.phase == "training" and assignment.steps:
            progress = ProgressBar(total=assignment.steps, completed=assignment.step, width=20)
        pace = plain(describe_pace(assignment, now))
        table.add_row(plain(assignment.client), f"[{colour}]{plain(status)}[/]", progress, pace)

    if len(assignments) > MAX_CLIENT_ROWS:
        table.add_row(f"[dim]and {len(assignments) - MAX_CLIENT_ROWS} more[/]")
    return table
