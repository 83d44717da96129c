"""`murmur tune`: runs a search, with a line for each trial, and finally a table and the best recipe."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from murmur.options import Json, Option, parse_values
from murmur.output import FAILED, exit_on_error, out, plain, print_json, print_table
from murmur.protocol.errors import OperatorError
from murmur.protocol.system import toml

if TYPE_CHECKING:
    from murmur.simulation.search.search import Search, Trial
    from murmur.simulation.search.space import Value

BEST = "best.toml"


@exit_on_error()
def tune(
    recipe: Annotated[
        Path, typer.Argument(help="recipe.toml, or a folder with one; its table \\[tune] says what varies")
    ],
    trials: Annotated[int | None, typer.Option(min=1, help="total number of trials, including earlier ones")] = None,
    set_: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            help='a range: train.lr=1e-3..1e-1:log, train.batch_size=8..64:8, train.optimizer=["SGD", "Adam"]; or '
            "one value for all trials",
        ),
    ] = None,
    metric: Annotated[
        str | None, typer.Option(help="metric to improve: accuracy, loss, or name:min or name:max")
    ] = None,
    seed: Annotated[int | None, typer.Option(min=0, help="seed of the search, overrides the recipe")] = None,
    pruner: Annotated[str | None, typer.Option(help="median, halving or none")] = None,
    budget: Annotated[float | None, typer.Option(min=0, help="maximum epsilon of all trials together")] = None,
    folder: Annotated[
        Path, typer.Option("--dir", help="folder of the search; the same command continues there")
    ] = Path("murmur-tune"),
    target: Annotated[
        str,
        typer.Option("--simulate", help="as for `murmur simulate` \\[default: the recipe's folder]"),
    ] = "",
    clients: Annotated[int | None, typer.Option(min=1, help="number of simulated clients")] = None,
    federation: Annotated[
        str, typer.Option(metavar="URL|DIR", help="run trials on this coordinator: address or data folder")
    ] = "",
    task: Annotated[str, typer.Option(help="with --federation: task whose model() is the first model")] = "",
    init: Annotated[Path | None, typer.Option(help="with --federation: file of the first model (safetensors)")] = None,
    option: Option = None,
    json_: Json = False,
) -> None:
    """Search for the best settings with Optuna. Each trial is a simulation, or a run on a coordinator."""
    from murmur import tuning
    from murmur.client import Client, find_access
    from murmur.commands.run.report import first_model

    if pruner not in (None, "median", "halving", "none"):
        raise typer.BadParameter("median, halving or none", param_hint="--pruner")
    options = parse_values(option)
    given: dict[str, Any] = {
        "trials": trials,
        "metric": metric,
        "seed": seed,
        "pruner": pruner,
        "budget": budget,
        "clients": clients,
        "space": parse_values(set_),
    }
    with ExitStack() as stack:
        on: dict[str, Any] = {"federation": target or None, "options": options or None}
        if federation:
            client = stack.enter_context(Client(federation if "://" in federation else find_access(Path(federation))))
            on = {"coordinator": client, "first_model": lambda r: first_model(task, options, r, init)}
        elif task or init:
            raise OperatorError("--task and --init need --federation")
        columns = (
            TextColumn("{task.description}"),
            BarColumn(),
            MofNCompleteColumn(),
            TimeElapsedColumn(),
            TextColumn("[dim]{task.fields[said]}"),
        )
        screen = Console(stderr=True, highlight=False)
        bar = stack.enter_context(Progress(*columns, console=screen, disable=json_ or not screen.is_terminal))
        shown = bar.add_task("searching", total=trials, said="")

        def on_start(n: int, params: Mapping[str, Value]) -> None:
            bar.update(shown, said=plain(f"trial {n}: {_params(params)}"))

        def on_trial(trial: Trial) -> None:
            bar.update(shown, completed=trial.n)
            if not json_:
                said = f"trial {trial.n:>3}  {trial.state:<8}  {_value(trial)}  {_params(trial.params)}"
                bar.console.print(plain(said), soft_wrap=True)

        found = tuning.tune(recipe, folder=folder, on_start=on_start, on_trial=on_trial, **on, **given)
    if found.best:
        about = f"# Trial {found.best.n} of {len(found.trials)}: {found.metric} = {found.best.value:.6g}\n"
        (folder / BEST).write_text(about + toml.document(found.recipe))
    if json_:
        print_json(found.to_json() | {"file": str(folder / BEST) if found.best else None})
    else:
        _show(found, folder)
    raise typer.Exit(0 if found.best else FAILED)


def _show(found: Search, folder: Path) -> None:
    from murmur.simulation.search.privacy_cost import ALL_CLIENTS

    names = sorted({name for trial in found.trials for name in trial.params})
    best = found.best.n if found.best else 0
    rows = (
        ("*" if t.n == best else "", t.n, *(t.params.get(name) for name in names), t.value, t.state, t.version,
         f"{t.seconds:.1f}", t.run, t.reason)
        for t in found.trials
    )  # fmt: skip
    columns = ("", "trial", *names, found.metric, "state", "version", "seconds", "run", "why")
    shown = list(rows)
    keep = [i for i, _ in enumerate(columns) if i == 0 or any(row[i] not in ("", None) for row in shown)]
    kept = [[row[i] for i in keep] for row in shown]
    print_table(f"{found.metric}, {found.direction}d", [columns[i] for i in keep], kept)
    if found.epsilons:
        worst = max(found.epsilons.values(), key=lambda e: e.value)
        whose = "for all clients" if ALL_CLIENTS in found.epsilons else f"the highest of {len(found.epsilons)} clients"
        out.print(
            f"[bold]epsilon {worst.value:.3g} at delta {worst.delta:g}[/], {worst.unit}-level, {whose}, of all trials "
            f"together, pruned ones too, by {worst.accountant.upper()}",
            soft_wrap=True,
        )
        out.print(plain("assumed: " + "; ".join(worst.assumptions)), soft_wrap=True)
    if found.stopped:
        out.print(f"[yellow]stopped[/] before its last trial: {plain(found.stopped)}", soft_wrap=True)
    if found.best:
        out.print(f"the best recipe is in [bold]{plain(str(folder / BEST))}[/]", soft_wrap=True)
    else:
        out.print("[bold red]no trial finished[/]: see the reasons above")


def _value(trial: Trial) -> str:
    return "–" if trial.value is None else f"{trial.value:.4g}"


def _params(params: Mapping[str, Value]) -> str:
    return "  ".join(f"{k}={v:.4g}" if isinstance(v, float) else f"{k}={v}" for k, v in params.items())
