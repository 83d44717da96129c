"""The output of runs and versions, for the `run` and `model` commands."""

from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.console import Console

from murmur.client import Client
from murmur.commands.output import USAGE, err, fail, out, plain, print_json, print_table, print_warning
from murmur.commands.run.other_start import instead_of_waiting
from murmur.commands.run.watch import describe_pace, describe_run_state, describe_updates
from murmur.protocol.errors import OperatorError
from murmur.protocol.memory import WORKER_BYTES, whole_model_need, worker_bytes
from murmur.protocol.metrics import VALIDATION, parse_metric
from murmur.protocol.reasons import Why
from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.provenance import Provenance
from murmur.protocol.run_length import describe_progress
from murmur.protocol.system.commands import command_line
from murmur.protocol.views import PrivacyView, RoundView, RunDetail, RunView, VersionView
from murmur.protocol.views.registry import LineageView
from murmur.web.run.attention import describe_failure
from murmur.web.run.late_sites import late_lines
from murmur.web.run.loaded_code import describe_loaded
from murmur.web.run.settings import RunSettings
from murmur.web.run.site_warnings import site_warnings
from murmur.web.run.summary import shown_clients
from murmur.web.run.training_data import data_line, describe_data
from murmur.web.run.wait_log import outlook_lines
from murmur.web.text import labels
from murmur.web.text.labels import format_duration, headline, many, size
from murmur.web.text.reasons import translate_reason
from murmur.web.text.refusals import client_reason_text

if TYPE_CHECKING:
    from murmur.web.pages.compare import Cost


def warn(detail: RunDetail, already_printed: Sequence[str] = ()) -> list[str]:
    """Print and return the warnings about a run's sites, except those that were printed before."""
    warnings = [warning for warning in site_warnings(detail) if warning not in already_printed]
    for warning in warnings:
        print_warning(warning)
    return warnings


def print_notes(provenance: Provenance | None) -> None:
    """Print what a run has said about its settings and its preparation. Standard output stays valid for --json."""
    for note in (*provenance.notes, *provenance.preparation) if provenance else ():
        err.print(plain(note), soft_wrap=True)


def print_settings(settings: RunSettings, console: Console) -> None:
    """Print the main settings of a training, each with where it came from."""
    if summary := settings.summary():
        console.print(plain(f"Settings: {summary}."), soft_wrap=True)


def print_training_data(run: RunView) -> None:
    if line := data_line(run):
        out.print(plain(line), soft_wrap=True)


def warn_of_memory(recipe: Recipe, model: Path | None) -> None:
    """Say how much memory the coordinator will need, if that depends on the model and may be considerable.

    The aggregation worker usually sums piece by piece within WORKER_BYTES. Some settings make it hold the whole model,
    and masks make it hold all integer tensors. `model` is None if a site will create it, so that its size is unknown.
    """
    from murmur.protocol.tensors import read_layout

    need = whole_model_need(recipe)  # None if no setting requires the whole model
    if model is not None:
        total_bytes = worker_bytes(recipe, read_layout(model))
        if total_bytes <= 1.25 * WORKER_BYTES:
            return
        amount = size(total_bytes)
    elif need:
        amount = f"{size(WORKER_BYTES)} and {need.per_parameter} bytes per parameter"
    else:
        return

    cause = need.setting if need else "masks"
    held = "the whole model" if need else "all integer tensors"
    err.print(plain(f"with {cause}, the coordinator holds {held}: plan {amount}"), soft_wrap=True)
    if recipe.strategy.name in ("fedadam", "fedadagrad", "fedavgm"):
        err.print(f"name its optimizer in strategy.server instead, and {size(WORKER_BYTES)} suffice", soft_wrap=True)


find_version = Client.version


def with_data_option(detail: RunDetail, data: Path | None) -> RunDetail:
    """Return the run with --data in the command that continues it, if it is an interrupted simulation.

    The stored reason lacks the option, because only the reader knows the path to the folder.
    """
    run = detail.run
    if run.why.code is not Why.INTERRUPTED:
        return detail

    why = Why.INTERRUPTED(what=run.why.values["what"], run=command_line(run.id, data=data))
    return detail.model_copy(update={"run": run.model_copy(update={"reason": why, "reason_data": why.data})})


def show(detail: RunDetail, newest: VersionView | None, data: Path | None = None) -> None:
    """Print a run's state, best metric, privacy cost and rounds, and the contributors of its newest version.

    `newest` is None while the run has no first model. Then only the state and the reason are printed. `data` is the
    option --data, for the commands that are suggested.
    """
    run = detail.run
    progress = f"round {run.round} of {run.rounds}" if run.has_planned_rounds else describe_progress(run)
    summary = f"{run.recipe.strategy.name}, {describe_updates(run)}, {progress}"
    out.print(f"[bold]{run.id}[/]  {summary}, {plain(describe_run_state(run))}", soft_wrap=True)
    if run.provenance:
        print_settings(RunSettings.of(run), out)
        for note in run.provenance.preparation:
            out.print(plain(note), soft_wrap=True)
    print_training_data(run)
    warn(detail)
    for line in outlook_lines(detail, with_cause=newest is not None):  # otherwise it follows below
        out.print(plain(line), soft_wrap=True)
    if line := instead_of_waiting(detail, data):
        out.print(plain(line), soft_wrap=True)

    if newest is None:
        round_waits_for = detail.current.why if detail.current else ""
        reason = headline(run) or translate_reason(round_waits_for)
        message = f"no first model: {reason}" if reason else "a site is creating the first model"
        return out.print(plain(message), soft_wrap=True)

    if cause := describe_failure(run):
        out.print(plain(cause), soft_wrap=True)
    _show_best_version(run)
    for line in late_lines(detail):
        out.print(plain(line), soft_wrap=True)
    if run.simulation:
        out.print(f"simulated: {many(run.simulation.clients, 'virtual client')}, {run.simulation.backend}")
    if run.privacy:
        show_privacy(run.privacy)

    _show_rounds(detail)
    _show_sites(detail)
    if detail.rounds and detail.rounds[-1].groups:  # groups of clients that are summed separately
        last_round = detail.rounds[-1]
        rows = ((group.n, group.clients, group.left, translate_reason(group.why)) for group in last_round.groups)
        print_table(f"Groups of round {last_round.n}", ("group", "clients", "left", "reason"), rows)
    show_contributors(newest)


def _show_best_version(run: RunView) -> None:
    """Print the best value of the run's main metric and, if the recipe selects a version by it, its test results."""
    best = run.best.get(run.metric)
    if not best:
        return

    out.print(f"best {plain(run.metric)}: {best.value:.4g} at {run.id}@{best.version}", soft_wrap=True)
    test_metrics = [name for name in run.recipe.metrics if name in run.best and not name.startswith(VALIDATION)]
    if run.recipe.selects_by and test_metrics:
        out.print("its test results: " + ", ".join(f"{name} {run.best[name].value:.4g}" for name in test_metrics))


def _show_rounds(detail: RunDetail) -> None:
    """Print a table of a run's rounds. A run in a simulated world also gets its simulated times and its traffic."""
    metric_values = {(point.version, point.name): point.value for point in detail.metrics}
    world_rounds = [round_.world for round_ in detail.rounds if round_.world]

    rows: list[tuple[object, ...]] = []
    for round_ in detail.rounds:
        label = round_.n if round_.kind == "train" else "final"
        counted = sum(assignment.state == "counted" for assignment in round_.assignments)
        world_cells = _simulated_round_cells(round_) if world_rounds else ()
        # The clients of round n measure version n - 1, before they train it.
        accuracy = metric_values.get((round_.n - 1, "accuracy"))
        loss = metric_values.get((round_.n - 1, "loss"))
        rows.append(
            (label, round_.state, round_.attempt, counted, *world_cells, accuracy, loss, translate_reason(round_.why))
        )

    world_columns = ("after", "took", "late", "lost") if world_rounds else ()
    columns = ("round", "state", "attempt", "counted", *world_columns, "accuracy before", "loss before", "reason")
    print_table("Rounds", columns, rows)

    if world_rounds:
        downloaded = size(sum(world.down_bytes for world in world_rounds))
        uploaded = size(sum(world.up_bytes for world in world_rounds))
        duration = format_duration(world_rounds[-1].ends_s)
        out.print(f"{duration} of simulated time, {downloaded} to the clients, {uploaded} from them")


def _show_sites(detail: RunDetail) -> None:
    """Print how far the sites are in the current round."""
    run = detail.run
    current = detail.current
    if run.over or run.simulation or current is None or not current.assignments:
        return

    now = datetime.now(UTC)
    is_evaluation = current.kind == "evaluate"
    rows: list[tuple[str, str, str]] = []
    for assignment in shown_clients(current):
        status, _tone = labels.assignment(assignment, secure=run.recipe.secure.on, evaluate=is_evaluation)
        rows.append((assignment.client, status, describe_pace(assignment, now)))
    title = "Sites in the final evaluation" if is_evaluation else f"Sites in round {current.n}"
    print_table(title, ("site", "status", "pace"), rows)
    if more := len(current.assignments) - len(rows):
        out.print(f"and {more} more")


def _simulated_round_cells(round_: RoundView) -> tuple[object, ...]:
    """Return a round's end and duration in simulated time, and its numbers of late and of otherwise lost clients."""
    if round_.world is None:
        return ("",) * 4
    late = sum(assignment.late for assignment in round_.assignments)
    lost = sum(assignment.lost for assignment in round_.assignments) - late  # a late assignment is also a lost one
    return format_duration(round_.world.ends_s), format_duration(round_.world.seconds), late, lost


def show_privacy(privacy: PrivacyView) -> None:
    """Print an epsilon with its assumptions."""
    out.print(f"[bold]{privacy.text}[/], spent by {privacy.spent} sums", soft_wrap=True)
    out.print(plain(privacy.meaning), soft_wrap=True)
    out.print(plain("assumed: " + "; ".join(privacy.assumptions)), soft_wrap=True)


def show_version(version: VersionView) -> None:
    """Print a version with its hash, its metrics, its contributors and the missing clients."""
    metrics = plain("".join(f", {name} {value:.4g}" for name, value in sorted(version.metrics.items())))
    out.print(
        f"[bold]{version.run}@{version.n}[/]  {version.bytes} bytes{metrics}, made {version.created_at:%F %T} UTC"
    )
    if version.aliases:
        out.print(f"[bold]{plain(', '.join(version.aliases))}[/] of {plain(version.run_name)}")
    parent = f", parent {version.parent}" if version.parent else ""
    out.print(f"sha256 {version.sha256}{parent}", soft_wrap=True)
    show_contributors(version)


def show_lineage(lineage: LineageView) -> None:
    """Print the origin of a version, and its privacy cost."""
    if lineage.origin:
        out.print(f"its run started from {plain(lineage.origin)}")
    if lineage.creator:
        out.print(f"first model created by {plain(lineage.creator)}")
    if arguments := RunSettings.of(lineage.run).describe_arguments():
        out.print(f"arguments: {plain(arguments)}", soft_wrap=True)
    for label, text in describe_loaded(lineage.run) if lineage.version.n else ():
        out.print(f"{label.lower()}: {plain(text)}", soft_wrap=True)
    if lineage.version.n and (data := describe_data(lineage.run)):
        out.print(f"data of its run: {plain(data)}", soft_wrap=True)
    digests = {"recipe": lineage.recipe, "code": lineage.code_sha256, "round manifest": lineage.manifest}
    for label, digest in digests.items():
        if digest:
            out.print(f"[dim]{label}[/] {digest}", soft_wrap=True)
    if lineage.privacy:
        show_privacy(lineage.privacy)


def show_contributors(version: VersionView) -> None:
    """Print the clients whose updates a version has, and why the others of its round are missing."""
    if not version.n:
        return out.print("version 0 is the initial model, without clients")
    cohort_size = version.contributors + len(version.missing)
    count = f"{version.contributors} of {cohort_size} clients"
    out.print(f"version {version.n} has updates of {count}: {plain(', '.join(version.who))}", soft_wrap=True)
    if version.missing:
        rows = ((absent.client, client_reason_text(absent.why)) for absent in version.missing)
        print_table(f"Missing from version {version.n}", ("client", "reason"), rows)


def show_comparison(
    details: Sequence[RunDetail], versions: Sequence[Sequence[VersionView]], metric: str, as_json: bool
) -> None:
    """Print how the runs' recipes differ, and what each run needed to reach the best value that all of them reached.

    Args:
        details: The runs.
        versions: The versions of each run.
        metric: The metric's name, optionally with :min or :max. If it is empty, accuracy, loss or another one.
        as_json: Whether to print JSON instead of tables.

    Raises:
        OperatorError: No run has this metric.
    """
    from murmur.web.pages.compare import costs, differing_settings, left_out, metric_names, prepare_runs
    from murmur.web.pages.run_curves import MAX_RUNS

    if not 2 <= len(details) <= MAX_RUNS:
        fail(f"name two to {MAX_RUNS} runs", USAGE)
    runs = prepare_runs(details, versions)
    run_ids = [detail.run.id for detail in details]

    available_metrics = metric_names(runs)
    if metric and parse_metric(metric)[0] not in available_metrics:
        raise OperatorError(f"no run has the metric {metric!r}; there are {', '.join(available_metrics) or 'none'}")
    metric = metric or next(iter(available_metrics), "")

    target_and_costs = costs(runs, metric) if metric else None
    target, run_costs = target_and_costs or (None, [])  # `target` is the worst of the runs' best values
    metric_name = parse_metric(metric)[0] if metric else ""
    different_settings = differing_settings(runs)
    # By run: the clients that measured the metric in any of the runs, but not for this one's best or final version.
    absent_clients = left_out(runs, metric_name)

    if as_json:
        entries = [_cost_to_json(cost, absent_clients) for cost in run_costs]
        settings = {key: dict(zip(run_ids, values, strict=True)) for key, values in different_settings}
        return print_json({"metric": metric_name, "reached_by_all": target, "runs": entries, "settings": settings})

    print_table("Different settings", ("setting", *run_ids), ((key, *values) for key, values in different_settings))
    if target is None:
        return out.print("none of these runs has metrics yet")

    columns = ("run", f"best {metric_name}", f"version with {target:.4g}", "seconds", "moved", "epsilon of the run")
    print_table(f"Cost of reaching {metric_name} {target:.4g}", columns, map(_cost_row, run_costs))
    out.print('"moved" is for all clients, and counts each download as a whole model. They often get only the changes.')
    for run_id, clients in absent_clients.items():
        warning = f"Not comparable: the best or final version of {run_id} was measured without {', '.join(clients)}."
        out.print(plain(warning), soft_wrap=True)


def _cost_to_json(cost: Cost, absent_clients: dict[str, list[str]]) -> dict[str, Any]:
    """Return a run's entry in the comparison. `cost.first` is its first version that reached the common value."""
    run_id = cost.run.detail.run.id
    entry: dict[str, Any] = {"run": run_id, "best": cost.best, "epsilon": cost.run.epsilon}
    if run_id in absent_clients:
        entry["measured_without"] = absent_clients[run_id]
    for name in ("version", "seconds", "bytes"):
        entry[name] = getattr(cost.first, name) if cost.first else None
    return entry


def _cost_row(cost: Cost) -> tuple[object, ...]:
    """Return a run's row in the table of costs. `cost.first` is its first version that reached the common value."""
    run_id = cost.run.detail.run.id
    first = cost.first
    if first is None:
        return run_id, cost.best, None, None, None, cost.run.epsilon
    return run_id, cost.best, first.version, format_duration(first.seconds), size(first.bytes), cost.run.epsilon
