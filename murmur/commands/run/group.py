"""`murmur run …`: start training runs, follow them, stop them."""

from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn

import typer

from murmur.commands import completion
from murmur.commands.connection import Data, connect_for_runs, connected
from murmur.commands.options import (
    CODE_HELP,
    Include,
    Init,
    Json,
    LeastSites,
    OfferedCode,
    Option,
    Plain,
    RecipeFile,
    Require,
    Rounds,
    ScriptArguments,
    Set,
    StrategyName,
    check_offer,
    parse_settings,
    parse_values,
    recipe_and_code,
    target_and_arguments,
    with_least_sites,
    with_script_arguments,
)
from murmur.commands.output import USAGE, err, exit_on_error, fail, out, plain, print_json, print_table

if TYPE_CHECKING:
    from murmur.client import Client
    from murmur.protocol.views import RunView

WARNING_ROUNDS = 12  # read at the end of a run; few, because each comes with all its clients

run = typer.Typer(help="Start, follow and stop training runs.", no_args_is_help=True, suggest_commands=False)

RunId = Annotated[
    str,
    typer.Argument(
        metavar="RUN", help="the run's id, as `murmur run list` shows it", autocompletion=completion.run_ids
    ),
]
RenewShared = Annotated[
    bool, typer.Option("--renew-shared", help="compute the values of murmur.shared again, from today's data")
]
Timeout = Annotated[
    float | None,
    typer.Option(min=0, help="stop following after this many seconds, with exit code 3; the run continues"),
]


@run.command("start")
def start_run(
    recipe: Annotated[str, typer.Argument(metavar="[CODE|RECIPE]", help=f"{CODE_HELP}; or recipe.toml")] = "",
    task: Annotated[str, typer.Option(help="the code, if the argument is a recipe")] = "",
    init: Init = None,
    option: Option = None,
    set_: Set = None,
    watch_: Annotated[bool, typer.Option("--watch", help="follow the run")] = False,
    timeout: Timeout = None,
    data: Data = None,
    json_: Json = False,
    offer: OfferedCode = "",
    require: Require = None,
    plain_: Plain = False,
    include: Include = None,
    recipe_file: RecipeFile = None,
    sites: LeastSites = None,
    rounds: Rounds = None,
    strategy: StrategyName = "",
    renew_shared: RenewShared = False,
    arguments: ScriptArguments = None,
) -> None:
    """Start a run. Its first model comes from --init, from your code if it runs on this machine, or from a site."""
    from murmur.commands.run.first_model import (
        explain_preparation_at_sites,
        first_model_if_possible,
        initial_weights,
        with_unused_seed,
    )
    from murmur.commands.run.new_recipe import presets_for_code
    from murmur.commands.run.offer import offered_copy, report_offer
    from murmur.commands.run.report import warn_of_memory
    from murmur.commands.run.script_arguments import divide_arguments
    from murmur.commands.run.shared_values import confirmed_values
    from murmur.engine.task.task_code import code_digest
    from murmur.protocol.preparation import ValuesRequest
    from murmur.protocol.recipe import load_recipe
    from murmur.protocol.recipes.choices import as_changes, nested, parse_choices
    from murmur.protocol.recipes.inputs import Feature, InputKind

    if offer:
        recipe, arguments = target_and_arguments(recipe, arguments)
    recipe_file, code = recipe_and_code(recipe, recipe_file)
    if task and offer:
        fail("--offer also makes the first model: leave out --task", USAGE)
    if code and task not in ("", code):
        fail(f"name the code once: {code} or {task}", USAGE)
    check_offer(offer, code, require, include)
    code = code or task or offer
    if not code and not recipe_file:
        fail("name the code or a recipe: murmur run start train.py", USAGE)
    if option and not (code or init):
        fail("--option needs --task: sites have their options in their own client.toml", USAGE)

    options = with_script_arguments(parse_values(option), code, arguments)
    chosen = with_least_sites(parse_settings(set_, rounds=rounds, strategy=strategy, plain=plain_), sites)

    with exit_on_error(), ExitStack() as stack:
        if offer:
            InputKind.of(offer).require(Feature.OFFER)
        run_recipe = load_recipe(recipe_file, **as_changes(chosen)) if recipe_file else None
        client = stack.enter_context(connected(data))
        if run_recipe is None:
            presets = presets_for_code(code, client, chosen, is_offer=bool(offer))
            run_recipe = parse_choices(nested(chosen), presets)
        if code and not init:
            run_recipe = with_unused_seed(run_recipe, client)
        option_paths = [Path(value) for value in options.values() if isinstance(value, str)]
        divided = divide_arguments(code, options, run_recipe, client.clients(), is_offer=bool(offer))
        run_recipe, options, needs_local_start = divided

        weights_file = stack.enter_context(initial_weights(init, client))
        offered = None
        local_code = code
        if offer:
            used_paths = [path for path in (recipe_file, init, data, *option_paths) if path]
            offered = stack.enter_context(offered_copy(offer, divided, require or (), include or (), used_paths))
            run_recipe = run_recipe.model_copy(update={"task_sha256": offered.offer.sha256})
            local_code = offered.reference
            needs_local_start = True  # the copy must get as far as the original
            if offered.local_error:
                explain_preparation_at_sites(offer, offered.local_error)
                local_code = ""

        share = partial(confirmed_values, run_recipe)
        first = stack.enter_context(
            first_model_if_possible(
                local_code, options, run_recipe, weights_file, share=share, must_run=needs_local_start
            )
        )
        values = first.values
        if renew_shared and (values or not first.file):
            values = (values or ValuesRequest()).model_copy(update={"renew": True})

        warn_of_memory(run_recipe, first.file)  # if the coordinator will need much memory to aggregate
        # The hash of the task's code goes into the versions' lineage. It is empty without the code.
        digest = client.offer(offered.offer) if offered else code_digest(code)
        run_id = client.start_run(
            run_recipe,
            first.file,
            code=digest,
            profile=first.profile,
            values=values,
            is_from_code=bool(code) and not init,
        )
        if offered and not json_:
            report_offer(offered.offer)
        _report_new_run(client, run_id, data, watch_=watch_, timeout=timeout, json_=json_)


def _report_new_run(
    client: Client, run_id: str, data: Path | None, *, watch_: bool, timeout: float | None, json_: bool
) -> None:
    """Print a new run's id and the warnings about its sites. With `watch_`, follow it and exit with its exit code."""
    from murmur.commands.run.report import print_notes, print_settings, warn
    from murmur.web.run.settings import RunSettings

    if not json_:
        out.print(f"run [bold]{run_id}[/] started")
    elif not watch_:
        print_json({"id": run_id})
    # With `rounds=0`, the run is fetched without its list of rounds.
    at_start = client.run(run_id, rounds=0)
    print_notes(at_start.run.provenance)
    if not json_ and at_start.run.provenance and not at_start.run.awaits_epochs:
        print_settings(RunSettings.of(at_start.run), err)
    printed_warnings = warn(at_start)

    if watch_:
        _follow(client, run_id, data, timeout=timeout, json_=json_, at_start=at_start.run, printed=printed_warnings)


def _follow(
    client: Client,
    run_id: str,
    data: Path | None,
    *,
    timeout: float | None,
    json_: bool,
    at_start: RunView | None = None,
    printed: Sequence[str] = (),
) -> NoReturn:
    """Follow a run, print what it has learned about its sites, and exit with its exit code.

    Args:
        at_start: The run as this command has started it.
        printed: The warnings that the user has seen.
    """
    from murmur.commands.run.remarks import early_warnings
    from murmur.commands.run.report import warn
    from murmur.commands.run.watch import watch

    started = at_start is not None
    exit_code = watch(
        client, run_id, as_json=json_, timeout_s=timeout, started=started, data=data, seen=at_start, compares_sites=True
    )
    if exit_code == 0:
        at_end = client.run(run_id, rounds=WARNING_ROUNDS)  # its last rounds show whether a site is too slow
        if not json_:
            _print_result(client, at_end.run)
        followed = () if json_ else early_warnings(at_end.run, compares_sites=True)
        warn(at_end, already_printed=[*printed, *followed])
    raise typer.Exit(exit_code)


def _print_result(client: Client, finished: RunView) -> None:
    """Print what an evaluation has measured, or on which data another run has trained."""
    from murmur.commands.model.evaluate import print_section
    from murmur.commands.run.report import print_training_data
    from murmur.protocol.run_kinds import RunKind
    from murmur.web.paper.evaluation import evaluation_section

    if finished.recipe.run_kind is RunKind.EVALUATION:
        print_section(evaluation_section(client.evaluation(finished.id)))
    else:
        print_training_data(finished)


@run.command("clone")
def clone_run(
    run_id: RunId,
    set_: Set = None,
    watch_: Annotated[bool, typer.Option("--watch", help="follow the run")] = False,
    timeout: Timeout = None,
    data: Data = None,
    json_: Json = False,
    init: Annotated[str, typer.Option(help="start from this version instead, such as heart@3")] = "",
    rounds: Rounds = None,
    strategy: StrategyName = "",
    plain_: Plain = False,
    sites: LeastSites = None,
    renew_shared: RenewShared = False,
) -> None:
    """Start a run with the settings that you chose for another. Masked runs get a new seed, unless --set has one."""
    from murmur.protocol.recipes.choices import as_changes
    from murmur.protocol.site_code import short_hash

    chosen = with_least_sites(parse_settings(set_, rounds=rounds, strategy=strategy, plain=plain_), sites)
    changes = as_changes(chosen)
    with exit_on_error(), connected(data) as client:
        clone_id = client.clone_run(run_id, init=init, renew_shared=renew_shared, **changes)
        if code := client.run(clone_id, rounds=0).run.recipe.task_sha256:
            note = f"The clone keeps the code {short_hash(code)}. To train edited files, use `murmur run start`."
            err.print(note, soft_wrap=True)
        _report_new_run(client, clone_id, data, watch_=watch_, timeout=timeout, json_=json_)


@run.command("list")
def list_runs(
    search: Annotated[str, typer.Option(help="text in the name or id")] = "",
    state: Annotated[
        str, typer.Option(help="running, paused, interrupted, finished, failed, stopped, going or over")
    ] = "",
    task: Annotated[str, typer.Option(help="only runs of this task")] = "",
    sort: Annotated[
        str,
        typer.Option(help="created, name, task, state, metric.NAME (latest) or best.NAME; with a minus sign, reversed"),
    ] = "-created",
    limit: Annotated[
        int | None, typer.Option(min=1, max=500, help="number of runs \\[default: 50; with --json, all]")
    ] = None,
    after: Annotated[str, typer.Option(metavar="CURSOR", help="continue after an earlier page, which prints it")] = "",
    data: Data = None,
    json_: Json = False,
) -> None:
    """List runs, newest first."""
    from murmur.commands.run.watch import describe_run_state
    from murmur.protocol.preparation import prepared_run
    from murmur.web.run.attention import describe_failure

    query: dict[str, Any] = {"search": search, "state": state, "task": task, "sort": sort, "after": after}
    with exit_on_error(), connected(data) as client:
        if json_:
            if limit:
                query["limit"] = limit
            return print_json([view.model_dump(mode="json") for view in client.runs(**query)])
        page = client.run_page(**query, limit=limit or 50)

    # A run of shared values is a step of its training, which reports the outcome.
    listed = [view for view in page.runs if search or not (view.over and prepared_run(view.id))]
    _print_run_table(listed, sort)
    for view in listed:
        if view.state == "failed":
            out.print(f"[red]{view.id}[/]: {plain(describe_failure(view) or describe_run_state(view))}", soft_wrap=True)
    if page.after:
        out.print(f"{len(listed)} of {page.total:,} runs. Next page: --after {page.after}", soft_wrap=True)


def _print_run_table(runs: Sequence[RunView], sort: str) -> None:
    """Print a table of runs with the metric that they are sorted by, or else with accuracy.

    It has the best value if `sort` is best.NAME and the run has one, and otherwise the latest. A run that has ended
    with an earlier version names that.
    """
    from murmur.commands.run.watch import describe_updates

    sort_key, _, sort_metric = sort.removeprefix("-").partition(".")
    metric = sort_metric or "accuracy"
    shows_best = sort_key == "best"

    rows: list[tuple[Any, ...]] = []
    for view in runs:
        value = view.best[metric].value if shows_best and metric in view.best else view.latest.get(metric)
        progress = f"{view.round}/{view.rounds}" if view.has_planned_rounds else str(view.round)
        if view.result_version != view.version:
            progress += f", keeps {view.result_version}"
            if not shows_best and (best := view.best.get(metric)):
                value = best.value if best.version == view.result_version else None
        state = view.word
        masking = describe_updates(view)
        rows.append((view.id, state, progress, view.recipe.strategy.name, masking, value, view.created_at))
    metric_column = f"best {metric}" if shows_best else metric
    print_table("Runs", ("run", "state", "rounds", "strategy", "updates", metric_column, "started"), rows)


@run.command("show")
def show_run(run_id: RunId, data: Data = None, json_: Json = False) -> None:
    """Show a run: its rounds, and who took part in the latest version."""
    from murmur.commands.run.report import show, with_data_option

    with connect_for_runs(data, run_id) as client:
        detail = client.run(run_id)
        newest = next(iter(client.versions(run_id, limit=1)), None)
    if json_:
        return print_json(detail.model_dump(mode="json") | {"newest": newest and newest.model_dump(mode="json")})
    show(with_data_option(detail, data), newest, data)


@run.command("watch")
def watch_run(run_id: RunId, timeout: Timeout = None, data: Data = None, json_: Json = False) -> None:
    """Follow a run until it ends. Exit code 1 if it fails."""
    with connect_for_runs(data, run_id) as client:
        _follow(client, run_id, data, timeout=timeout, json_=json_)


@run.command("logs")
def log_of_run(
    run_id: RunId,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="continue until the run ends")] = False,
    site: Annotated[str, typer.Option(help="ask this site for its script's output instead, or print its answer")] = "",
    data: Data = None,
    json_: Json = False,
) -> None:
    """Print the events of a run, oldest first. With --json, one event per line."""
    from murmur.commands.run.script_output import show_output
    from murmur.commands.run.watch import log_line

    with connect_for_runs(data, run_id) as client:
        if site:
            return show_output(client, run_id, site, as_json=json_)
        # The planned number of rounds. With `rounds=0`, the run is fetched without its list of rounds.
        rounds = client.run(run_id, rounds=0).run.rounds  # raises an error for an unknown run
        events = client.watch(run_id) if follow else client.history(run_id)
        for event in events:
            if json_:
                print_json(event.model_dump(mode="json"))
            elif event.kind != "progress":  # progress events have no content
                out.print(log_line(event, rounds), soft_wrap=True)


@run.command("compare")
def compare_runs(
    run_ids: Annotated[
        list[str], typer.Argument(metavar="RUN...", help="two to four runs", autocompletion=completion.run_ids)
    ],
    metric: Annotated[str, typer.Option(help="metric to compare \\[default: accuracy, or the first one]")] = "",
    data: Data = None,
    json_: Json = False,
) -> None:
    """Compare runs: different settings, and the cost of reaching the same metric."""
    from murmur.commands.run.report import show_comparison

    with connect_for_runs(data, *run_ids) as client:
        details = [client.run(run_id) for run_id in run_ids]
        versions = [client.versions(run_id) for run_id in run_ids]
        show_comparison(details, versions, metric, json_)


@run.command("export")
def export_run(
    run_id: RunId,
    to: Annotated[str, typer.Option("--format", help="csv, jsonl, tensorboard or mlflow")],
    out_: Annotated[str, typer.Option("--out", metavar="FILE|FOLDER|URL", help="file, folder or address")],
    follow: Annotated[bool, typer.Option("--follow", "-f", help="continue until the run ends")] = False,
    data: Data = None,
) -> None:
    """Export a run as CSV, JSON Lines, TensorBoard files, or to an MLflow server."""
    from murmur.commands.run.export import export

    with connect_for_runs(data, run_id) as client:
        export(client, run_id, to, out_, follow=follow)
    out.print(f"{plain(run_id)} is in {plain(out_)}", soft_wrap=True)


@run.command("stop")
def stop_run(run_id: RunId, data: Data = None, json_: Json = False) -> None:
    """Stop a run. Its versions stay."""
    with connect_for_runs(data, run_id) as client:
        detail = client.stop_run(run_id)
    _print_state(detail.run, json_)


@run.command("pause")
def pause_run(run_id: RunId, data: Data = None, json_: Json = False) -> None:
    """Pause a run. Sites may finish and upload current work; deadlines are suspended."""
    with connect_for_runs(data, run_id) as client:
        detail = client.pause_run(run_id)
    _print_state(detail.run, json_)


@run.command("resume")
def resume_run(
    run_id: RunId,
    data: Data = None,
    json_: Json = False,
    rounds: Annotated[int | None, typer.Option(min=1, help="a new, larger total for a run that has ended")] = None,
    watch_: Annotated[bool, typer.Option("--watch", help="follow the run")] = False,
) -> None:
    """Continue a paused, failed or stopped run from its last version, or give a finished one more rounds."""
    with connect_for_runs(data, run_id) as client:
        detail = client.resume_run(run_id, rounds=rounds)
        if watch_:
            _follow(client, run_id, data, timeout=None, json_=json_)
    _print_state(detail.run, json_)


def _print_state(view: RunView, as_json: bool) -> None:
    from murmur.commands.run.watch import describe_state

    if as_json:
        return print_json(view.model_dump(mode="json"))
    out.print(f"run {plain(describe_state(view))}", soft_wrap=True)


@run.command("prune")
def prune_runs(
    run_ids: Annotated[
        list[str] | None, typer.Argument(metavar="[RUN...]", help="runs", autocompletion=completion.run_ids)
    ] = None,
    older: Annotated[
        float | None, typer.Option(min=0, metavar="DAYS", help="instead: all ended runs that are older than this")
    ] = None,
    every: Annotated[int, typer.Option(min=0, help="also keep every version with a multiple of this number")] = 10,
    data: Data = None,
    json_: Json = False,
) -> None:
    """Delete model files, except those of the first, newest, best and aliased versions and of every tenth."""
    from datetime import UTC, datetime, timedelta

    from murmur.protocol.errors import OperatorError
    from murmur.web.text.labels import many

    with exit_on_error(), connected(data) as client:
        if not run_ids and older is None:
            raise OperatorError("name runs, or set --older")
        ids = list(run_ids or ())
        if older is not None:
            cutoff = datetime.now(UTC) - timedelta(days=older)
            ids += [view.id for view in client.runs(state="over") if (view.finished_at or view.created_at) < cutoff]
        pruned_runs = [client.prune_run(run_id, every=every) for run_id in dict.fromkeys(ids)]

    file_count = sum(pruned.versions for pruned in pruned_runs)
    freed_bytes = sum(pruned.bytes for pruned in pruned_runs)
    if json_:
        return print_json({"versions": file_count, "bytes": freed_bytes})
    out.print(f"{many(file_count, 'model file')} deleted, {freed_bytes:,} bytes")


@run.command("delete")
def delete_run(
    run_id: RunId,
    data: Data = None,
    force: Annotated[
        bool, typer.Option("--force", help="also if an alias could roll back to one of its versions")
    ] = False,
) -> None:
    """Delete an ended run with its model files. Its privacy budget and its entries in the audit log stay."""
    with connect_for_runs(data, run_id) as client:
        client.delete_run(run_id, force=force)
    out.print(f"run {plain(run_id)} deleted")
