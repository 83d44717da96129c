"""`murmur simulate`: runs a simulation with progress output and a final table."""

import os
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from murmur.commands.model.evaluate import print_section
from murmur.commands.options import (
    Each,
    Init,
    Json,
    Option,
    PartitionName,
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
from murmur.commands.output import err, exit_on_error, out, plain, print_json
from murmur.commands.simulation.history_report import show_history
from murmur.commands.simulation.progress_lines import ProgressLines
from murmur.protocol.errors import OperatorError
from murmur.protocol.partitions import with_partition
from murmur.protocol.site_files import EACH_OPTION, find_paths
from murmur.protocol.system.commands import command_line
from murmur.protocol.task_references import BUILT_IN, names_script

if TYPE_CHECKING:
    from murmur.protocol.recipe import Recipe
    from murmur.simulation.run_store import RunStore, Versions
    from murmur.simulation.worlds.settings import World

LAST = "last"  # for --resume, instead of a run's id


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
    partition: PartitionName = "",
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

    from murmur.commands.local.baseline_bars import bars_of_sites
    from murmur.protocol.recipe import parse_recipe
    from murmur.protocol.recipes.auto import advice_after_baselines
    from murmur.simulation import simulate as run_simulation
    from murmur.simulation.federation import default_clients, find_source
    from murmur.simulation.resolve_recipe import UNNAMED
    from murmur.simulation.run_store import RunStore
    from murmur.simulation.sigterm import ended_by_sigterm
    from murmur.simulation.stored_call import loaded_arguments, make_call, restore_call, stored_arguments
    from murmur.simulation.worlds.picture import picture
    from murmur.web.paper.comparison import baselines_section

    secure = parse_secure(secure, plain=plain_)
    if not target and not resume:
        raise typer.BadParameter("name what to simulate, or use --resume RUN", param_hint="TARGET")

    # A stored run does not remember these options, so the commands that continue it repeat them.
    unstored_options = {"data": data, "all_versions": all_versions, "out": save, "plot": plot, "json": json_}
    resume_command = partial(command_for_store, "simulate", "--resume", **unstored_options)
    serve_command = partial(command_for_store, "coordinator", "serve", data=data)

    options = with_partition(with_script_arguments(parse_values(option), target, script_arguments), partition)
    if each:
        options[EACH_OPTION] = find_paths(each)
    if not store:
        data = None
    elif data is None:
        data = Path(os.environ.get("MURMUR_DATA", "murmur-data"))
    versions: Versions = "all" if all_versions else "newest"
    test = {
        "clients": test_clients,
        "task": test_task,
        "every": test_every,
        "patience": patience,
        "metric": test_metric,
        "target": test_target,
    }
    simulated_world, recipe_changes = _load_world(world, parse_changes(set_, strategy=strategy))
    if plot is not None and simulated_world is None and not resume:
        raise OperatorError("--plot needs --world")
    if recipe_changes and secure is not None:  # a recipe is validated as a whole, including masks
        recipe_changes = {"secure__on": secure != "off"} | recipe_changes

    arguments = stored_arguments(
        options=options,
        backend=backend,
        workers=workers,
        ray=ray,
        world=simulated_world,
        test=test if _asks_for_test(test) else None,
        init=init,
        baselines=baselines,
    )
    overrides: dict[str, Any] = {"rounds": rounds, "cohort": cohort, "seed": seed, "secure": secure}

    with ExitStack() as stack:
        # Turn SIGTERM into SystemExit, so that workers and temporary files are cleaned up.
        stack.enter_context(ended_by_sigterm())
        run_store = None
        if resume and resume != LAST:
            # A run that is named by its id continues with its stored settings, to which --baselines can be added.
            run_store = stack.enter_context(closing(RunStore(_require_data_folder(data), versions=versions)))
            target, recipe, arguments = restore_call(run_store.find(resume), target)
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
                call = make_call(target, recipe, arguments | overrides)
                run_store = stack.enter_context(closing(RunStore(data, versions=versions, call=call)))
                resume = _find_run_to_resume(run_store, total_rounds, resume, resume_command)

        on_round = None
        if target in BUILT_IN and not json_:
            err.print("preparing the clients, then checking and training them")
        if (target in BUILT_IN or names_script(target)) and not json_:  # these can take minutes for one round
            on_round = None if sys.stderr.isatty() else ProgressLines().show_round  # a terminal has a progress bar
        try:
            history = run_simulation(
                source,
                recipe,
                **loaded_arguments(arguments),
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
    show_history(history, ideal=secure == "ideal", may_vectorize=target not in BUILT_IN and not names_script(target))
    if history.baselines:
        out.print()
        print_section(baselines_section(history.baselines))
    elif values := history.baseline_values:
        out.print()
        out.print(bars_of_sites(values, len(values.by_site)))
    if history.baseline_values and (advice := advice_after_baselines(history.recipe, history.baseline_values)):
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


def _asks_for_test(test: dict[str, Any]) -> bool:
    """Return whether these options ask for a central test, and refuse those that need one if they don't."""
    if test["clients"] or test["task"]:
        return True
    if test["patience"] or test["every"] > 1:
        raise OperatorError("--patience and --test-every need --test-clients or --test-task")
    if test["target"] is not None:
        raise OperatorError(
            "--test-target needs --test-clients or --test-task; for the clients' own metrics, use --set "
            "stop.target=VALUE"
        )
    return False
