"""`murmur run …`: start training runs, follow them, stop them."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Annotated, Any

import typer

from murmur import completion
from murmur.commands.coordinator.group import Data, connected, knowing
from murmur.options import Json, Option, Set, parse_changes, parse_values
from murmur.output import USAGE, exit_on_error, fail, out, plain, print_json, print_table

if TYPE_CHECKING:
    from murmur.client import Client
    from murmur.protocol.views import RunView

run = typer.Typer(help="Start, follow and stop training runs.", no_args_is_help=True, suggest_commands=False)

RunId = Annotated[
    str,
    typer.Argument(
        metavar="RUN", help="the run's id, as `murmur run list` shows it", autocompletion=completion.run_ids
    ),
]
Timeout = Annotated[
    float | None,
    typer.Option(min=0, help="stop following after this many seconds, with exit code 3; the run continues"),
]


@run.command("start")
def start_run(
    recipe: Annotated[Path, typer.Argument(help="recipe.toml")],
    task: Annotated[
        str, typer.Option(help="task whose model() is the first model: file.py:Class or module:Class")
    ] = "",
    init: Annotated[
        Path | None, typer.Option(help="first weights: a safetensors file, or a version such as heart@3")
    ] = None,
    option: Option = None,
    set_: Set = None,
    watch_: Annotated[bool, typer.Option("--watch", help="follow the run")] = False,
    timeout: Timeout = None,
    data: Data = None,
    json_: Json = False,
) -> None:
    """Start a run. One site creates its first model, unless --task or --init gives one."""
    from murmur.clients.task_code import code_digest
    from murmur.commands.run.report import beginning, warn_of_memory

    with exit_on_error():
        from murmur.protocol.recipe import load_recipe

        wanted = load_recipe(recipe, **parse_changes(set_))
        if option and not (task or init):
            fail("--option needs --task: sites have their options in their own client.toml", USAGE)
        with _weights(init, data) as file:
            first = beginning(task, parse_values(option), wanted, file) if task or file else nullcontext((None, wanted))
            with first as (path, wanted), connected(data) as c:
                warn_of_memory(wanted, path)
                _follow(
                    c, c.start_run(wanted, path, code=code_digest(task)), watch_=watch_, timeout=timeout, json_=json_
                )


@contextmanager
def _weights(init: Path | None, data: Path | None) -> Generator[Path | None]:
    """The file that --init names; a version is downloaded."""
    from murmur.commands.run.report import find_version

    if init is None or init.exists() or init.suffix == ".safetensors" or len(init.parts) > 1:
        yield init
        return
    with TemporaryDirectory() as folder:
        with connected(data) as c:
            c.pull(find_version(c, str(init)).sha256, file := Path(folder) / "version.safetensors")
        yield file


def _follow(c: Client, run_id: str, *, watch_: bool, timeout: float | None, json_: bool) -> None:
    """Print the id of a new run, and follow the run if requested."""
    from murmur.commands.run.report import warn
    from murmur.commands.run.watch import watch

    if json_ and not watch_:
        print_json({"id": run_id})
    elif not json_:
        out.print(f"run [bold]{run_id}[/] started")
    warned = warn(c.run(run_id, rounds=0))
    if watch_:
        code = watch(c, run_id, as_json=json_, timeout_s=timeout, started=True)
        if not code:
            warn(c.run(run_id, rounds=0), but=warned)
        raise typer.Exit(code)


@run.command("clone")
def clone_run(
    run_id: RunId,
    set_: Set = None,
    watch_: Annotated[bool, typer.Option("--watch", help="follow the run")] = False,
    timeout: Timeout = None,
    data: Data = None,
    json_: Json = False,
) -> None:
    """Start a run with the recipe and first model of another. Masked runs get a new seed, unless --set has one."""
    with exit_on_error(), connected(data) as c:
        _follow(c, c.clone_run(run_id, **parse_changes(set_)), watch_=watch_, timeout=timeout, json_=json_)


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
    from murmur.commands.run.watch import kind, standing
    from murmur.web.run.attention import failure

    asked: dict[str, Any] = {"search": search, "state": state, "task": task, "sort": sort, "after": after}
    with exit_on_error(), connected(data) as c:
        if json_:
            return print_json(
                [v.model_dump(mode="json") for v in c.runs(**asked | ({"limit": limit} if limit else {}))]
            )
        found = c.run_page(**asked, limit=limit or 50)
    ranked, _, name = sort.removeprefix("-").partition(".")
    metric = name or "accuracy"  # the one that the runs are sorted by
    best = ranked == "best"
    values = [v.best[metric].value if best and metric in v.best else v.latest.get(metric) for v in found.runs]
    rows = (
        (v.id, v.word, f"{v.round}/{v.rounds}", v.recipe.strategy.name, kind(v), value, v.created_at)
        for v, value in zip(found.runs, values, strict=True)
    )
    columns = ("run", "state", "rounds", "strategy", "updates", f"best {metric}" if best else metric, "started")
    print_table("Runs", columns, rows)
    for v in found.runs:
        if v.state == "failed":
            out.print(f"[red]{v.id}[/]: {plain(failure(v) or standing(v))}", soft_wrap=True)
    if found.after:
        out.print(f"{len(found.runs)} of {found.total:,} runs. Next page: --after {found.after}", soft_wrap=True)


@run.command("show")
def show_run(run_id: RunId, data: Data = None, json_: Json = False) -> None:
    """Show a run: its rounds, and who took part in the latest version."""
    from murmur.commands.run.report import show

    with knowing(data, run_id) as c:
        found = c.run(run_id)
        newest = next(iter(c.versions(run_id, limit=1)), None)
    if json_:
        return print_json(found.model_dump(mode="json") | {"newest": newest and newest.model_dump(mode="json")})
    show(found, newest)


@run.command("watch")
def watch_run(run_id: RunId, timeout: Timeout = None, data: Data = None, json_: Json = False) -> None:
    """Follow a run until it ends. Exit code 1 if it fails."""
    from murmur.commands.run.watch import watch

    with knowing(data, run_id) as c:
        raise typer.Exit(watch(c, run_id, as_json=json_, timeout_s=timeout))


@run.command("logs")
def log_of_run(
    run_id: RunId,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="continue until the run ends")] = False,
    data: Data = None,
    json_: Json = False,
) -> None:
    """Print the events of a run, oldest first. With --json, one event per line."""
    from murmur.commands.run.watch import log_line

    with knowing(data, run_id) as c:
        rounds = c.run(run_id, rounds=0).run.rounds  # raises an error for an unknown run
        for event in c.watch(run_id) if follow else c.history(run_id):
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

    with knowing(data, *run_ids) as c:
        show_comparison([c.run(name) for name in run_ids], [c.versions(name) for name in run_ids], metric, json_)


@run.command("export")
def export_run(
    run_id: RunId,
    to: Annotated[str, typer.Option(help="csv, jsonl, tensorboard or mlflow")],
    out_: Annotated[str, typer.Option("--out", metavar="FILE|FOLDER|URL", help="file, folder or address")],
    follow: Annotated[bool, typer.Option("--follow", "-f", help="continue until the run ends")] = False,
    data: Data = None,
) -> None:
    """Export a run as CSV, JSON Lines, TensorBoard files, or to an MLflow server."""
    from murmur.commands.run.export import export

    with knowing(data, run_id) as c:
        export(c, run_id, to, out_, follow=follow)
    out.print(f"{plain(run_id)} is in {plain(out_)}", soft_wrap=True)


@run.command("stop")
def stop_run(run_id: RunId, data: Data = None, json_: Json = False) -> None:
    """Stop a run. Its versions stay."""
    with knowing(data, run_id) as c:
        found = c.stop_run(run_id)
    _tell_run(found.run, json_)


@run.command("pause")
def pause_run(run_id: RunId, data: Data = None, json_: Json = False) -> None:
    """Pause a run. Clients may finish and upload current work; deadlines are suspended."""
    with knowing(data, run_id) as c:
        found = c.pause_run(run_id)
    _tell_run(found.run, json_)


@run.command("resume")
def resume_run(
    run_id: RunId,
    data: Data = None,
    json_: Json = False,
    rounds: Annotated[int | None, typer.Option(min=1, help="a new, larger total for a run that has ended")] = None,
) -> None:
    """Continue a paused, failed or stopped run from its last version, or give a finished one more rounds."""
    with knowing(data, run_id) as c:
        found = c.resume_run(run_id, rounds=rounds)
    _tell_run(found.run, json_)


def _tell_run(found: RunView, as_json: bool) -> None:
    from murmur.commands.run.watch import stands

    if as_json:
        return print_json(found.model_dump(mode="json"))
    out.print(f"run {plain(stands(found))}", soft_wrap=True)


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

    with exit_on_error(), connected(data) as c:
        if not run_ids and older is None:
            raise OperatorError("name runs, or set --older")
        ids = list(run_ids or ())
        if older is not None:
            last = datetime.now(UTC) - timedelta(days=older)
            ids += [r.id for r in c.runs(state="over") if (r.finished_at or r.created_at) < last]
        found = [c.prune_run(id, every=every) for id in dict.fromkeys(ids)]
    count = sum(n for n, _ in found)
    size = sum(size for _, size in found)
    if json_:
        return print_json({"versions": count, "bytes": size})
    out.print(f"{many(count, 'model file')} deleted, {size:,} bytes; the space is free within a day")


@run.command("delete")
def delete_run(run_id: RunId, data: Data = None) -> None:
    """Delete an ended run with its model files. Its privacy budget and its entries in the audit log stay."""
    with knowing(data, run_id) as c:
        c.delete_run(run_id)
    out.print(f"run {plain(run_id)} deleted")
