"""`murmur client check`, `murmur client plan` and `murmur tune`: preparation of a run."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer

from murmur.commands.coordinator.group import Json
from murmur.options import parse_values
from murmur.output import FAILED, exit_on_error

Option = Annotated[list[str] | None, typer.Option("--option", "-o", help="task option as key=value, repeatable")]
Site = Annotated[
    Path, typer.Option("--dir", envvar="MURMUR_CLIENT_DIR", help="the agent's folder, for an enrolled client")
]
SiteTask = Annotated[str, typer.Option("--task", help="name in client.toml, or file.py:Class or module:Class")]
SiteRecipe = Annotated[Path | None, typer.Option("--recipe", help="recipe of the planned run")]
Limit = Annotated[int, typer.Option(min=1, help="maximum number of examples to load, unless the data set is a tensor")]
Show = Annotated[bool, typer.Option("--show-values", help="show all labels")]


def check(
    directory: Site = Path("murmur-client"),
    task: SiteTask = "",
    recipe: SiteRecipe = None,
    option: Option = None,
    limit: Limit = 2000,
    show: Show = False,
    json_: Json = False,
) -> None:
    """Test data, training, memory, disk and connection before the first round. Exit code 1 on errors."""
    from murmur.clients.settings import FILE, load_settings
    from murmur.commands.client.check_report import check_command, find_site

    with exit_on_error():
        settings = load_settings(directory) if (directory / FILE).exists() else None
        if settings and settings.studies and (task in settings.studies or (not task and not recipe)):
            from murmur.commands.client.study import check_studies

            if not check_studies(directory, task, as_json=json_):
                raise typer.Exit(FAILED)
            return
        site = find_site(directory, task, recipe, parse_values(option), limit=limit, show=show)
        code = check_command(site, as_json=json_)
    raise typer.Exit(code)


def plan(
    directory: Site = Path("murmur-client"),
    task: SiteTask = "",
    recipe: SiteRecipe = None,
    option: Option = None,
    json_: Json = False,
) -> None:
    """Show how this site would run a recipe: processes, micro-batches, precision, memory."""
    from murmur.commands.client.check_report import find_site, plan_command

    with exit_on_error():
        site = find_site(directory, task, recipe, parse_values(option), limit=64, show=False)
        code = plan_command(site, as_json=json_)
    raise typer.Exit(code)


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
    if pruner not in (None, "median", "halving", "none"):
        raise typer.BadParameter("median, halving or none", param_hint="--pruner")
    space = parse_values(set_)
    with exit_on_error():
        from murmur.commands.tune import tune_command

        code = tune_command(
            recipe,
            target=target,
            federation=federation,
            task=task,
            init=init,
            options=parse_values(option),
            folder=folder,
            as_json=json_,
            space=space,
            trials=trials,
            metric=metric,
            seed=seed,
            pruner=pruner,
            budget=budget,
            clients=clients,
        )
    raise typer.Exit(code)


def sweep(
    target: Annotated[str, typer.Argument(help="as for `murmur simulate`; lists in recipe.toml are varied")],
    set_: Annotated[
        list[str] | None, typer.Option("--set", help="values to combine: train.lr=0.1,0.01; or one value for all")
    ] = None,
    clients: Annotated[int, typer.Option(min=1)] = 10,
    rounds: Annotated[int | None, typer.Option(min=1, help="overrides the recipe")] = None,
    cohort: Annotated[int | None, typer.Option(min=0, help="clients per round; 0: all")] = None,
    seed: Annotated[int | None, typer.Option(help="overrides the recipe")] = None,
    secure: Annotated[
        str | None, typer.Option(metavar="[real|ideal|off]", help="as for `murmur simulate`; --plain means off")
    ] = None,
    backend: Annotated[str, typer.Option(help="as for `murmur simulate`")] = "auto",
    option: Option = None,
    metric: Annotated[
        str, typer.Option(help="metric for the ranking: accuracy, loss, or name:min or name:max")
    ] = "loss",
    jobs: Annotated[int, typer.Option(min=0, help="simulations at a time; 0: as many as cores and memory allow")] = 0,
    folder: Annotated[
        Path, typer.Option("--dir", help="folder for the results; the same command continues there")
    ] = Path("murmur-sweep"),
    data: Annotated[Path | None, typer.Option(help="data folder that stores the runs \\[default: murmur-data]")] = None,
    json_: Json = False,
) -> None:
    """Simulate every combination of settings, several at once, and write a table, charts and a notebook."""
    given = {"clients": clients, "rounds": rounds, "cohort": cohort, "seed": seed, "secure": secure, "backend": backend}
    arguments = [f"--{name}={value}" for name, value in given.items() if value is not None]
    with exit_on_error():
        from murmur.commands.sweep import sweep_command

        code = sweep_command(
            target,
            settings=set_,
            arguments=[*arguments, *(f"--option={o}" for o in option or ())],
            secure=secure,
            metric=metric,
            jobs=jobs,
            folder=folder,
            data=data or Path(os.environ.get("MURMUR_DATA", "murmur-data")),
            as_json=json_,
        )
    raise typer.Exit(code)
