"""`murmur tune`: runs a search, with a line for each trial, and finally a table and the best recipe."""

from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from murmur.commands.options import (
    CODE_HELP,
    Include,
    Init,
    Json,
    OfferedCode,
    Option,
    Plain,
    RecipeFile,
    Require,
    Rounds,
    ScriptArguments,
    Sites,
    StrategyName,
    check_offer,
    parse_settings,
    parse_values,
    recipe_and_code,
    target_and_arguments,
    with_script_arguments,
)
from murmur.commands.output import (
    FAILED,
    USAGE,
    exit_on_error,
    fail,
    out,
    plain,
    print_json,
    print_table,
    print_warning,
)
from murmur.protocol.errors import OperatorError
from murmur.protocol.system import toml

if TYPE_CHECKING:
    from murmur.simulation.search.search import Search, Trial
    from murmur.simulation.search.space import Value

BEST_RECIPE_FILE = "best.toml"


@exit_on_error()
def tune(
    recipe: Annotated[
        str, typer.Argument(metavar="[CODE|RECIPE]", help=f"{CODE_HELP}; or recipe.toml, or a folder with one")
    ] = "",
    trials: Annotated[int | None, typer.Option(min=1, help="total number of trials, including earlier ones")] = None,
    set_: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            help='a range: train.lr=1e-3..1e-1:log, train.batch_size=8..64:8, train.optimizer=["SGD", "Adam"]; or '
            "one value for all trials. args.lr is a script's own --lr or lr=",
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
    clients: Sites = None,
    federation: Annotated[
        str, typer.Option(metavar="URL|DIR", help="run trials on this coordinator: address or data folder")
    ] = "",
    task: Annotated[str, typer.Option(help="with --federation: task whose model() is the first model")] = "",
    init: Init = None,
    option: Option = None,
    json_: Json = False,
    recipe_file: RecipeFile = None,
    rounds: Rounds = None,
    strategy: StrategyName = "",
    plain_: Plain = False,
    arguments: ScriptArguments = None,
    offer: OfferedCode = "",
    require: Require = None,
    include: Include = None,
) -> None:
    """Search for the best settings with Optuna. Each trial is a simulation, or a run on a coordinator."""
    from murmur import tuning
    from murmur.client import Client, find_access
    from murmur.commands.run.first_model import initial_weights
    from murmur.commands.run.new_recipe import presets_for_code
    from murmur.commands.run.offer import offered_copy, report_offer
    from murmur.commands.run.script_arguments import divide_arguments
    from murmur.commands.trial_models import TrialModels
    from murmur.protocol.arguments import as_settings
    from murmur.protocol.recipe import parse_recipe
    from murmur.protocol.recipes.choices import nested
    from murmur.protocol.recipes.inputs import Feature, InputKind
    from murmur.simulation.resolve_recipe import UNNAMED
    from murmur.simulation.search.effects import idle_settings

    if pruner not in (None, "median", "halving", "none"):
        raise typer.BadParameter("median, halving or none", param_hint="--pruner")

    if offer:
        recipe, arguments = target_and_arguments(recipe, arguments)
    if not recipe and not offer:
        fail("name the code or a recipe: murmur tune train.py", USAGE)
    recipe_file, code = recipe_and_code(recipe, recipe_file)
    if (task or offer) and not federation:
        raise OperatorError(f"{'--task' if task else '--offer'} needs --federation")
    check_offer(offer, code or task, require, include)
    code = code or offer or (task if federation else target)
    options = with_script_arguments(parse_values(option), code, arguments)
    space = parse_settings(set_, rounds=rounds, strategy=strategy, plain=plain_)
    search_settings: dict[str, Any] = {
        "trials": trials,
        "metric": metric,
        "seed": seed,
        "pruner": pruner,
        "budget": budget,
        "clients": clients,
        "space": space,
    }

    with ExitStack() as stack:
        # Trials run on the coordinator that --federation names, or else as simulations.
        where_to_run: dict[str, Any]
        if federation:
            access = federation if "://" in federation else find_access(Path(federation))
            client = stack.enter_context(Client(access))
            weights = stack.enter_context(initial_weights(init, client))
            base = recipe_file or nested(presets_for_code(code, client, space, is_offer=bool(offer)))
            task_name = tuning.read_recipe_values(base)[0].get("task")
            of_task = parse_recipe({"name": "search", "task": task_name})
            divided = divide_arguments(code, options, of_task, client.clients(), is_offer=bool(offer))
            search_settings["space"] = as_settings(divided.recipe.args) | space
            must_run = divided.names_sample
            if offer:
                InputKind.of(offer).require(Feature.OFFER)
                used_paths = [path for path in (recipe_file, init, folder) if path]
                offered = stack.enter_context(offered_copy(offer, divided, require or (), include or (), used_paths))
                code = offered.reference
                must_run = offered.local_error is None  # the copy must get as far as the original
                search_settings["space"]["task_sha256"] = client.offer(offered.offer)
                if not json_:
                    report_offer(offered.offer)
            models = TrialModels(code, divided.options, weights, must_run=must_run)
            where_to_run = {"coordinator": client, "first_model": models.first_model, "profile": models.profile}
        else:
            where_to_run = {"federation": code or None, "options": options or None, "init": init}
            base = recipe_file or UNNAMED

        bar = stack.enter_context(_progress_bar(hidden=json_))
        bar_task = bar.add_task("searching", total=trials, current_trial="")

        def on_start(n: int, params: Mapping[str, Value]) -> None:
            bar.update(bar_task, current_trial=plain(f"trial {n}: {_format_params(params)}"))

        def on_trial(trial: Trial) -> None:
            bar.update(bar_task, completed=trial.n)
            if not json_:
                line = f"trial {trial.n:>3}  {trial.state:<8}  {_format_value(trial)}  {_format_params(trial.params)}"
                bar.console.print(plain(line), soft_wrap=True)

        search = tuning.tune(
            base, folder=folder, on_start=on_start, on_trial=on_trial, **where_to_run, **search_settings
        )

    for warning in idle_settings([(trial.params, trial.value) for trial in search.trials if trial.state == "complete"]):
        print_warning(warning)
    if search.best:
        heading = f"# Trial {search.best.n} of {len(search.trials)}: {search.metric} = {search.best.value:.6g}\n"
        (folder / BEST_RECIPE_FILE).write_text(heading + toml.document(search.recipe))
    if json_:
        print_json(search.to_json() | {"file": str(folder / BEST_RECIPE_FILE) if search.best else None})
    else:
        _show_search(search, folder, offer or code)
    raise typer.Exit(0 if search.best else FAILED)


def _progress_bar(*, hidden: bool) -> Progress:
    """Return a bar on standard error that names the current trial. Without a terminal, it is always hidden."""
    columns = (
        TextColumn("{task.description}"),
        BarColumn(),
        MofNCompleteColumn(),
        TimeElapsedColumn(),
        TextColumn("[dim]{task.fields[current_trial]}"),
    )
    screen = Console(stderr=True, highlight=False)
    return Progress(*columns, console=screen, disable=hidden or not screen.is_terminal)


def _show_search(search: Search, folder: Path, code: str) -> None:
    """Print the trials, the privacy that they spent together, and where the best recipe is."""
    from murmur.engine.task.script_arguments import declarations_of
    from murmur.protocol.arguments import words_for
    from murmur.simulation.search.effects import script_arguments
    from murmur.simulation.search.privacy_cost import ALL_CLIENTS

    _show_trials(search)
    _show_changes_of_sites(search)

    # There is one epsilon for all clients, or one for each client, or none without differential privacy.
    if search.epsilons:
        worst = max(search.epsilons.values(), key=lambda epsilon: epsilon.value)
        whose = (
            "for all clients" if ALL_CLIENTS in search.epsilons else f"the highest of {len(search.epsilons)} clients"
        )
        out.print(
            f"[bold]epsilon {worst.value:.3g} at delta {worst.delta:g}[/], {worst.unit}-level, {whose}, of all trials "
            f"together, pruned ones too, by {worst.accountant.upper()}",
            soft_wrap=True,
        )
        out.print(plain("assumed: " + "; ".join(worst.assumptions)), soft_wrap=True)

    if search.stopped:
        out.print(f"[yellow]stopped[/] before its last trial: {plain(search.stopped)}", soft_wrap=True)
    if search.best:
        values = [trial.value for trial in search.trials if trial.state == "complete"]
        is_tie = len(values) > 1 and len({*values}) == 1
        if not is_tie and (best_arguments := script_arguments(search.best.params)):
            declarations = declarations_of(code)
            words = (words_for(declarations.flag_for(name), value) for name, value in best_arguments.items())
            out.print(f"the best arguments are [bold]{plain(' '.join(map(' '.join, words)))}[/]")
        out.print(f"the best recipe is in [bold]{plain(str(folder / BEST_RECIPE_FILE))}[/]", soft_wrap=True)
    else:
        out.print("[bold red]no trial finished[/]: see the reasons above")


def _show_trials(search: Search) -> None:
    """Print a table of the trials, with a star for the best. Empty columns are left out, except that of the star."""
    param_names = sorted({name for trial in search.trials for name in trial.params})
    best_n = search.best.n if search.best else 0
    columns = ("", "trial", *param_names, search.metric, "state", "version", "seconds", "run", "why")
    rows: list[tuple[Any, ...]] = []
    for trial in search.trials:
        star = "*" if trial.n == best_n else ""
        params = [trial.params.get(name) for name in param_names]
        seconds = f"{trial.seconds:.1f}"
        rows.append((star, trial.n, *params, trial.value, trial.state, trial.version, seconds, trial.run, trial.reason))

    def has_values(column: int) -> bool:
        return any(row[column] not in ("", None) for row in rows)

    visible = [column for column in range(len(columns)) if column == 0 or has_values(column)]
    visible_rows = [[row[column] for column in visible] for row in rows]
    # The "d" turns the direction into "minimized" or "maximized".
    print_table(f"{search.metric}, {search.direction}d", [columns[column] for column in visible], visible_rows)


def _show_changes_of_sites(search: Search) -> None:
    """Say which sites measured which trials, unless all values are from the same test data."""
    trials_by_sites: dict[tuple[str, ...], list[str]] = {}
    for trial in search.trials:
        if trial.sites:
            trials_by_sites.setdefault(trial.sites, []).append(str(trial.n))
    if len(trials_by_sites) < 2:
        return

    out.print("[yellow]the values are from different test data[/], so compare only trials with the same sites:")
    for sites, numbers in trials_by_sites.items():
        out.print(plain(f"  {', '.join(sites)}: trial {', '.join(numbers)}"), soft_wrap=True)


def _format_value(trial: Trial) -> str:
    return "–" if trial.value is None else f"{trial.value:.4g}"


def _format_params(params: Mapping[str, Value]) -> str:
    return "  ".join(
        f"{name}={value:.4g}" if isinstance(value, float) else f"{name}={value}" for name, value in params.items()
    )
