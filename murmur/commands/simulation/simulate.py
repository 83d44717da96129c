"""`murmur simulate`: runs a simulation with progress output and a final table."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from murmur.commands.model.evaluate import print_section
from murmur.commands.options import (
    Each,
    Init,
    Json,
    Option,
    Plain,
    RecipeFile,
    Rounds,
    ScriptArguments,
    SecureMode,
    Set,
    Sites,
    StrategyName,
    parse_changes,
    parse_secure,
    parse_values,
    with_script_arguments,
)
from murmur.commands.output import err, exit_on_error, out, plain, print_json, print_table
from murmur.commands.simulation.progress_lines import ProgressLines
from murmur.protocol.errors import OperatorError
from murmur.protocol.site_files import EACH_OPTION, find_paths
from murmur.protocol.system.commands import command_line
from murmur.protocol.task_references import BUILT_IN, names_script

if TYPE_CHECKING:
    from murmur.coordinator.store.simulations import SimulationState
    from murmur.protocol.recipe import Recipe
    from murmur.simulation import History
    from murmur.simulation.run_store import RunStore, Versions
    from murmur.simulation.worlds.settings import World

LAST = "last"  # for --resume, instead of a run's id
# The arguments that a resumed run takes from its stored call.
RESUMED_ARGUMENTS = ("clients", "options", "backend", "workers", "ray", "world", "test", "init", "baselines")
MAX_TABLE_ROWS = 30  # a longer table of versions is sampled
SAMPLED_ROWS = 20


@exit_on_error()
def simulate(
    target: Annotated[
        str,
        typer.Argument(
            help="a script, task.py:Class or built-in task, whose data is divided among the clients; a folder "
            "with task.py and recipe.toml; module:name of a federation; or flower:APP"
        ),
    ] = "",
    clients: Sites = None,
    rounds: Rounds = None,
    cohort: Annotated[int | None, typer.Option(min=0, help="clients per round, overrides the recipe; 0: all")] = None,
    seed: Annotated[int | None, typer.Option(help="random seed, like --set seed=N")] = None,
    secure: SecureMode = None,
    backend: Annotated[str, typer.Option(help="vectorized, sequential, processes or ray; auto chooses")] = "auto",
    workers: Annotated[int, typer.Option(min=0, help="worker processes or Ray actors; 0: one per core")] = 0,
    ray: Annotated[str, typer.Option(help="address of a Ray cluster; by default, Ray starts on this machine")] = "",
    world: Annotated[
        str | None,
        typer.Option(
            help="simulate time: hospitals, laptops, phones, or a TOML file; change it with --set world.KEY=…"
        ),
    ] = None,
    option: Option = None,
    set_: Set = None,
    init: Init = None,
    baselines: Annotated[
        bool, typer.Option("--baselines", help="compare with training at each client alone, and on the pooled data")
    ] = False,
    save: Annotated[Path | None, typer.Option("--out", help="file for the final model (safetensors)")] = None,
    data: Annotated[Path | None, typer.Option(help="data folder that stores the run \\[default: murmur-data]")] = None,
    store: Annotated[bool, typer.Option("--store/--no-store", help="store the run in the data folder")] = True,
    all_versions: Annotated[
        bool, typer.Option("--all-versions", help="keep the files of all versions, not only the first and the latest")
    ] = False,
    test_clients: Annotated[
        int, typer.Option(min=0, help="hold out this many clients from training, and test on their data")
    ] = 0,
    test_task: Annotated[
        str, typer.Option(help="test on this task's data instead: file.py:Class or module:Class")
    ] = "",
    test_every: Annotated[int, typer.Option(min=1, help="training rounds between tests")] = 1,
    patience: Annotated[int, typer.Option(min=0, help="end after this many tests without improvement; 0: never")] = 0,
    test_target: Annotated[float | None, typer.Option(help="end when a test has this value or a better one")] = None,
    test_metric: Annotated[str, typer.Option(help="metric for --patience and --test-target")] = "loss",
    resume: Annotated[
        str, typer.Option(metavar="RUN", help="continue an interrupted run; last: the latest of this command")
    ] = "",
    plot: Annotated[Path | None, typer.Option(help="file for a chart of the simulated time (SVG)")] = None,
    json_: Json = False,
    script_arguments: ScriptArguments = None,
    recipe_file: RecipeFile = None,
    strategy: StrategyName = "",
    plain_: Plain = False,
    each: Each = None,
) -> None:
    """Simulate many clients on this machine, with the tasks and algorithms of a real run."""
    if names_script(target):
        from murmur.engine.machine.fork_server import start_fork_server
        from murmur.engine.script import SCRIPT_MODULES

        start_fork_server(SCRIPT_MODULES)  # it imports torch while this process does

    from murmur.protocol.recipe import parse_recipe
    from murmur.protocol.recipes.auto import advice_after_baselines
    from murmur.simulation import CentralTest
    from murmur.simulation import simulate as run_simulation
    from murmur.simulation.federation import default_clients, find_source
    from murmur.simulation.resolve_recipe import UNNAMED
    from murmur.simulation.run_store import RunStore
    from murmur.simulation.sigterm import ended_by_sigterm
    from murmur.simulation.worlds.picture import picture
    from murmur.web.paper.comparison import baselines_section

    secure = parse_secure(secure, plain=plain_)
    if not target and not resume:
        raise typer.BadParameter("name what to simulate, or use --resume RUN", param_hint="TARGET")

    # A stored run does not remember these options, so the commands that continue it repeat them.
    unstored_options = {"data": data, "all_versions": all_versions, "out": save, "plot": plot, "json": json_}
    resume_command = partial(command_for_store, "simulate", "--resume", **unstored_options)
    serve_command = partial(command_for_store, "coordinator", "serve", data=data)

    options = with_script_arguments(parse_values(option), target, script_arguments)
    if each:
        options[EACH_OPTION] = find_paths(each)
    if not store:
        data = None
    elif data is None:
        data = Path(os.environ.get("MURMUR_DATA", "murmur-data"))
    versions: Versions = "all" if all_versions else "newest"
    test_options: dict[str, Any] = {
        "clients": test_clients,
        "task": test_task,
        "every": test_every,
        "patience": patience,
        "metric": test_metric,
    }
    if test_target is not None:  # only if given, so that the calls of earlier releases are still recognized
        test_options["target"] = test_target
    simulated_world, recipe_changes = _load_world(world, parse_changes(set_, strategy=strategy))
    if plot is not None and simulated_world is None and not resume:
        raise OperatorError("--plot needs --world")
    if recipe_changes and secure is not None:  # a recipe is validated as a whole, including masks
        recipe_changes = {"secure__on": secure != "off"} | recipe_changes

    # The arguments of the simulation are stored with the run for --resume, so they are values that JSON can hold.
    arguments: dict[str, Any] = {
        "options": options,
        "backend": backend,
        "workers": workers,
        "ray": ray,
    }
    if test_settings := _central_test_settings(test_options):
        arguments["test"] = test_settings
    if init:
        arguments["init"] = str(init.resolve())
    if baselines:
        arguments["baselines"] = True
    arguments["world"] = simulated_world.model_dump(mode="json", exclude_defaults=True) if simulated_world else None
    overrides: dict[str, Any] = {"rounds": rounds, "cohort": cohort, "seed": seed, "secure": secure}

    with ExitStack() as stack:
        # Turn SIGTERM into SystemExit, so that workers and temporary files are cleaned up.
        stack.enter_context(ended_by_sigterm())
        run_store = None
        if resume and resume != LAST:
            # A run that is named by its id continues with its stored settings, to which --baselines can be added.
            run_store = stack.enter_context(closing(RunStore(_require_data_folder(data), versions=versions)))
            target, recipe, arguments = _restore_call(run_store.find(resume), target)
            if baselines:
                arguments["baselines"] = True
            overrides = {}
            source = find_source(target)
        else:
            recipe = _load_recipe(target, recipe_changes, recipe_file)
            source = find_source(target)
            arguments["clients"] = clients or default_clients(source, options)
            if data is not None:
                # UNNAMED is the recipe of a target that has none: only a name and a task, so all defaults apply.
                total_rounds = (recipe or parse_recipe(UNNAMED)).rounds if rounds is None else rounds
                # The store recognizes earlier runs of the same command by this call.
                call = {"target": _absolute_target(target), "recipe": _recipe_digest(recipe), **arguments, **overrides}
                run_store = stack.enter_context(closing(RunStore(data, versions=versions, call=call)))
                resume = _find_run_to_resume(run_store, total_rounds, resume, resume_command)

        if test_settings := arguments.get("test"):
            arguments["test"] = CentralTest(**test_settings)
        on_round = None
        if target in BUILT_IN and not json_:  # these tasks can take minutes for one round
            err.print("preparing the clients, then checking and training them")
            on_round = None if sys.stderr.isatty() else ProgressLines().show_round  # a terminal has a progress bar
        try:
            history = run_simulation(
                source,
                recipe,
                **arguments,
                **overrides,
                store=run_store,
                resume=resume,
                progress=not json_,
                on_round=on_round,
            )
        except KeyboardInterrupt:
            if run_store is not None and run_store.id:
                err.print(f"interrupted: continue with `{resume_command(run_store.id)}`", soft_wrap=True)
            raise

        if save is not None:
            history.save(save)
        if plot is not None and history.world is not None:
            plot.write_text(picture(history))

    if json_:
        return print_json(history.to_json())
    _show_history(history, ideal=secure == "ideal", is_built_in=target in BUILT_IN)
    if history.baselines:
        out.print()
        print_section(baselines_section(history.baselines))
        if advice := advice_after_baselines(history.recipe, history.baselines.main_values()):
            out.print(advice)
    if history.run:
        stored = f"run [bold]{history.run}[/] is stored in {plain(data)}"
        out.print(f"{stored}: [bold]{serve_command()}[/] shows it", soft_wrap=True)


def command_for_store(*words: object, **options: object) -> str:
    """Return a command of Murmur for printing, with the variables that say where simulations are stored."""
    from murmur.coordinator.admin_commands import with_variables
    from murmur.coordinator.settings import Settings

    return plain(with_variables(Settings.read(), command_line("murmur", *words, **options)))


def _require_data_folder(data: Path | None) -> Path:
    if data is None:
        raise OperatorError("--resume needs a stored run: remove --no-store")
    return data


def _restore_call(stored_run: SimulationState, target: str) -> tuple[str, Recipe, dict[str, Any]]:
    """Return the target, the recipe and the arguments with which a stored run continues.

    `target` replaces the stored one, unless it is empty. A run that was started from Python has no stored call.
    """
    call = stored_run.description.get("call")
    if not call and not target:
        raise OperatorError("this run was started from Python: continue with simulate(..., store=..., resume=...)")
    call = call or {}
    arguments = {name: call[name] for name in RESUMED_ARGUMENTS if name in call}
    return target or call["target"], stored_run.recipe, arguments


def _find_run_to_resume(run_store: RunStore, rounds: int, resume: str, resume_command: Callable[[str], str]) -> str:
    """Return the id of this command's newest unfinished run if `resume` is set, or else "" for a new run.

    Without `resume`, print the `resume_command` of each unfinished run.
    """
    for run_id, completed_rounds in run_store.unfinished():
        if resume:
            return run_id
        err.print(
            f"[dim]{run_id} was started with the same command and stopped after {completed_rounds} of {rounds} "
            f"rounds. To continue it: `{resume_command(run_id)}`. This is a new run.[/]",
            soft_wrap=True,
        )
    return ""


def _absolute_target(target: str) -> str:
    """Make the path in a folder or file.py:name absolute, so that the target is valid in any current folder."""
    if Path(target).exists():
        path, colon, name = target, "", ""
    else:
        path, colon, name = target.rpartition(":")

    if path and Path(path).exists():
        return f"{Path(path).resolve()}{colon}{name}"
    return target


def _recipe_digest(recipe: Recipe | None) -> str:
    return sha256(recipe.model_dump_json().encode()).hexdigest() if recipe else ""


def _load_recipe(target: str, changes: dict[str, Any], file: Path | None = None) -> Recipe | None:
    """Return the recipe of the file or the target's folder, or a default one, with the changes; None without any."""
    from murmur.simulation.resolve_recipe import load_simulated_recipe, recipe_file_of

    return load_simulated_recipe(target, changes, file) if changes or recipe_file_of(target, file) else None


def _load_world(name_or_file: str | None, changes: dict[str, Any]) -> tuple[World | None, dict[str, Any]]:
    """Return the world of --world, if any, with its changes from --set, and the other changes, for the recipe."""
    from murmur.simulation.worlds.settings import load_world

    world_changes = {key.removeprefix("world__"): value for key, value in changes.items() if key.startswith("world__")}
    recipe_changes = {key: value for key, value in changes.items() if not key.startswith("world__")}
    if name_or_file is not None:
        return load_world(name_or_file, world_changes), recipe_changes
    if world_changes:
        raise OperatorError(f"--set world.{min(world_changes)} needs --world")
    return None, recipe_changes


def _central_test_settings(options: dict[str, Any]) -> dict[str, Any] | None:
    """Return the arguments of `CentralTest` in the stored format, or None if the options ask for no test."""
    if not options["clients"] and not options["task"]:
        if options["patience"] or options["every"] > 1:
            raise OperatorError("--patience and --test-every need --test-clients or --test-task")
        if "target" in options:
            raise OperatorError(
                "--test-target needs --test-clients or --test-task; for the clients' own metrics, use --set "
                "stop.target=VALUE"
            )
        return None
    return options | {"task": _absolute_target(options["task"])}


def _show_history(history: History, *, ideal: bool, is_built_in: bool) -> None:
    """Print a simulation's versions, duration, best version, warnings and privacy cost.

    `ideal` says that it computed the result of secure aggregation without masks. The backend of a built-in task is not
    explained, because the user has chosen neither its code nor its default settings.
    """
    from murmur.commands.run.report import show_privacy
    from murmur.commands.simulation.world_report import show_world
    from murmur.commands.training_note import print_training
    from murmur.privacy.dp.plan import view_of

    _show_versions(history, ideal=ideal)
    seconds = sum(round_.seconds for round_ in history.rounds)
    why_not_vectorized = f": {plain(history.unsuited)}" if history.unsuited and not is_built_in else ""
    out.print(f"{_describe_rounds(history)} in {seconds:.1f} s, {history.backend}{why_not_vectorized}", soft_wrap=True)
    print_training(history.optimizer, history.recipe, history.provenance)

    validation_metric = history.recipe.selects_by
    best_version = history.best
    if best_version is not None:
        metrics = ", ".join(f"{name} {value:.4g}" for name, value in sorted(history.versions[best_version].items()))
        out.print(f"best version by {validation_metric}: {best_version}, with {metrics}", soft_wrap=True)
    elif validation_metric:
        err.print(f'[yellow]no client measured {validation_metric}[/]: give the task data("validation")')

    if history.world:
        show_world(history.world)
    _show_warnings(history)

    # The ledger has the cost of noise in the sums. Clients that add noise while training each have their own epsilon.
    if history.ledger:
        # "pld" is the accountant that is tighter and slower than RDP.
        show_privacy(view_of(history.recipe, history.ledger, "pld"))
    if epsilons := [epsilon.value for epsilon in history.epsilons().values()]:
        out.print(
            f"epsilon {min(epsilons):.3g} to {max(epsilons):.3g} at delta {history.recipe.dp.delta:g}, per training "
            f"example, {len(epsilons)} clients (RDP); it does not protect the metrics above"
        )


def _describe_rounds(history: History) -> str:
    from murmur.web.text.language import many

    training_rounds = history.training_rounds[-1]
    measuring_rounds = len(history.rounds) - training_rounds
    if measuring_rounds:
        return f"{many(training_rounds, 'training round')} and {measuring_rounds} that only measured"
    return many(training_rounds, "round")


def _show_versions(history: History, *, ideal: bool) -> None:
    """Print a table of each version's simulated time, training loss, metrics and central test results.

    For a long run, it has evenly spaced versions from the first to the last.
    """
    from murmur.protocol.messages import TRAIN_LOSS
    from murmur.web.text.labels import format_duration

    metric_names = sorted(history.final)
    world = history.world
    tests = history.tests
    test_names = sorted({name for test_metrics in tests.values() for name in test_metrics})
    # The column "after": the simulated time from the start of the run to each version.
    times = [format_duration(elapsed_s) for elapsed_s in world.versions_s] if world else []
    train_losses = [None, *(round_.train_loss if round_.trained else None for round_ in history.rounds)]

    # The column "training rounds" is only shown if it differs from the versions' numbers.
    training_rounds = history.training_rounds
    shows_rounds = not all(round_.trains for round_ in history.rounds)

    rows: list[tuple[Any, ...]] = []
    for version, metrics in enumerate(history.versions):
        round_cells = [training_rounds[version]] if shows_rounds else []
        time_cells = [times[version]] if version < len(times) else []
        metric_cells = [metrics.get(name) for name in metric_names]
        test_cells = [tests.get(version, {}).get(name) for name in test_names]
        rows.append((version, *round_cells, *time_cells, train_losses[version], *metric_cells, *test_cells))
    if len(rows) > MAX_TABLE_ROWS:
        last = len(rows) - 1
        rows = [rows[round(i * last / (SAMPLED_ROWS - 1))] for i in range(SAMPLED_ROWS)]

    if ideal:
        masking = "ideal sums"
    elif history.recipe.secure.on:
        masking = "masked"
    else:
        masking = "plain"
    round_columns = ["training rounds"] if shows_rounds else []
    time_columns = ["after"] if world else []
    test_columns = [f"test {name}" for name in test_names]
    strategy = history.recipe.strategy
    method = "totals" if history.recipe.totals else strategy.flower or strategy.name
    print_table(
        f"{history.clients} clients, {method}, {masking}",
        ("version", *round_columns, *time_columns, TRAIN_LOSS, *metric_names, *test_columns),
        rows,
    )


def _show_warnings(history: History) -> None:
    """Warn if the simulation ended early, clipped many values for masking, or had rounds that changed no weight."""
    from murmur.protocol.reasons import Why, read
    from murmur.protocol.recipes.privacy import CLIPPED
    from murmur.rounds.steps import why_unmoved

    if read(history.ended).code is Why.TARGET_REACHED:
        out.print(plain(history.ended), soft_wrap=True)
    elif history.ended:
        err.print(f"[bold red]ended early[/]: {plain(history.ended)}", soft_wrap=True)

    clipped_share = max((round_.clipped for round_ in history.rounds), default=0.0)
    if clipped_share > CLIPPED:
        out.print(f"Up to {clipped_share:.2%} of a round's values were clipped to secure.clip_value: raise it")

    if unchanged := [round_.n for round_ in history.rounds if not round_.moved]:
        warning = (
            f"{len(unchanged)} of {len(history.rounds)} rounds changed no weight, the first is round {unchanged[0]}"
        )
        out.print(f"[yellow]{warning}[/]: {why_unmoved(history.recipe)}", soft_wrap=True)
