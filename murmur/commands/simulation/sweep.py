"""`murmur sweep`: simulates all combinations of some settings, several at a time, with a table and a chart."""

import json
import os
from collections.abc import Generator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from murmur.commands.options import (
    Init,
    Json,
    Option,
    Plain,
    RecipeFile,
    Rounds,
    ScriptArguments,
    SecureMode,
    Sites,
    StrategyName,
    format_pair,
    parse_pairs,
    parse_secure,
    parse_settings,
    with_script_arguments,
)
from murmur.commands.output import FAILED, err, exit_on_error, out, plain, print_json, print_table, print_warning
from murmur.protocol.errors import OperatorError
from murmur.protocol.system import toml

if TYPE_CHECKING:
    from murmur.simulation.search.points import Runner
    from murmur.simulation.search.sweep import SweepResult, Value


@dataclass(frozen=True, kw_only=True, slots=True)
class SweepPoint:
    """A combination of settings, and the command line of its simulation.

    Attributes:
        params: The value of each varied setting, by its dotted name.
        arguments: The arguments of `murmur simulate`.
        recipe: The whole recipe as JSON, so that a changed recipe file gives other points.
    """

    params: Mapping[str, Value]
    arguments: tuple[str, ...]
    recipe: str

    @property
    def key(self) -> str:
        """A hash that identifies the point, and names the files of its result and its log."""
        return sha256(json.dumps([self.arguments, self.recipe]).encode()).hexdigest()[:16]


@exit_on_error()
def sweep(
    target: Annotated[str, typer.Argument(help="as for `murmur simulate`; lists in recipe.toml are varied")],
    set_: Annotated[
        list[str] | None,
        typer.Option(
            "--set", help="values to combine: train.lr=0.1,0.01, or a script's args.lr=0.1,0.01; or one for all"
        ),
    ] = None,
    clients: Sites = None,
    rounds: Rounds = None,
    cohort: Annotated[int | None, typer.Option(min=0, help="clients per round; 0: all")] = None,
    seed: Annotated[int | None, typer.Option(help="overrides the recipe")] = None,
    secure: SecureMode = None,
    backend: Annotated[str, typer.Option(help="as for `murmur simulate`")] = "auto",
    option: Option = None,
    metric: Annotated[
        str, typer.Option(help="metric for the ranking: accuracy, loss, or name:min or name:max \\[default: loss]")
    ] = "",
    jobs: Annotated[int, typer.Option(min=0, help="simulations at a time; 0: as many as cores and memory allow")] = 0,
    folder: Annotated[
        Path, typer.Option("--dir", help="folder for the results; the same command continues there")
    ] = Path("murmur-sweep"),
    data: Annotated[Path | None, typer.Option(help="data folder that stores the runs \\[default: murmur-data]")] = None,
    json_: Json = False,
    recipe_file: RecipeFile = None,
    strategy: StrategyName = "",
    plain_: Plain = False,
    init: Init = None,
    script_arguments: ScriptArguments = None,
) -> None:
    """Simulate every combination of settings, several at once, and write a table, charts and a notebook."""
    from murmur.commands.simulation.sweep_processes import run_in_processes
    from murmur.protocol.metrics import default_metric
    from murmur.simulation.search.points import run_points
    from murmur.simulation.search.sweep import curves_csv, notebook, picture, rank_trials, table_csv
    from murmur.simulation.sigterm import ended_by_sigterm

    secure = parse_secure(secure, plain=plain_)
    flags = {
        "clients": clients,
        "rounds": rounds,
        "cohort": cohort,
        "seed": seed,
        "secure": secure,
        "backend": backend,
        "recipe": recipe_file,
        "init": init,
    }
    arguments = [f"--{name}={value}" for name, value in flags.items() if value is not None]
    arguments += [f"--option={pair}" for pair in option or ()]
    script_options = with_script_arguments({}, target, script_arguments)
    arguments += [f"--option={format_pair(name, value)}" for name, value in script_options.items()]
    data = data or Path(os.environ.get("MURMUR_DATA", "murmur-data"))
    settings = parse_pairs(set_) | parse_settings(None, strategy=strategy)
    points = _list_points(target, settings, [*arguments, "--data", str(data)], secure, recipe_file)
    for flag, key in (("rounds", "rounds"), ("seed", "seed"), ("cohort", "cohort.size"), ("secure", "secure.on")):
        if flags[flag] is not None and key in points[0].params:
            raise OperatorError(f"--{flag} replaces each value of {key}: leave out one of the two")

    extra_path = [Path.cwd()] if _names_module(target) else []
    in_processes = partial(
        run_in_processes, command_of=_simulate_command, logs=folder / "logs", jobs=jobs, extra_path=extra_path
    )
    # Turn SIGTERM into SystemExit, so that the cleanup runs as it does for Ctrl-C.
    with ended_by_sigterm():
        trials = run_points(points, folder, in_processes if json_ else _with_progress(in_processes, len(points)))

    _print_warnings(trials)
    metric = metric or default_metric({name for trial in trials for name in trial.final}, "loss")
    # Best first; trials without a finite value of the metric are last.
    trials = rank_trials(trials, metric)

    reports = {
        "table.csv": table_csv(trials),
        "curves.csv": curves_csv(trials),
        "sweep.svg": picture(trials, metric),
        "sweep.ipynb": notebook(f"Sweep of {target}", metric),
    }
    for name, text in reports.items():
        (folder / name).write_text(text)

    if json_:
        print_json({"metric": metric, "trials": [_trial_to_json(trial) for trial in trials], "folder": str(folder)})
    else:
        _show_trials(trials, metric, folder)
    raise typer.Exit(FAILED if any(trial.reason for trial in trials) else 0)


def _with_progress(runner: Runner[SweepPoint], total: int) -> Runner[SweepPoint]:
    """Return a runner that also prints each result, below a bar for `total` points."""

    def run(remaining: Sequence[SweepPoint]) -> Generator[tuple[SweepPoint, SweepResult]]:
        columns = (TextColumn("sweeping"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
        with Progress(*columns, console=err, disable=not err.is_terminal) as bar, closing(runner(remaining)) as results:
            bar_task = bar.add_task("sweeping", total=total, completed=total - len(remaining))
            for point, trial in results:
                yield point, trial
                bar.advance(bar_task)
                final_metrics = "  ".join(f"{name} {value:.4g}" for name, value in sorted(trial.final.items()))
                bar.console.print(plain(f"{trial.label}: {final_metrics or trial.reason}"), soft_wrap=True)

    return run


def _print_warnings(trials: Sequence[SweepResult]) -> None:
    """Print once what the simulations have only logged about their settings, and which settings changed nothing."""
    from murmur.simulation.search.effects import idle_settings

    logged = [warning for trial in trials for warning in (trial.history or {}).get("warnings", ())]
    idle = idle_settings([(trial.params, trial.final) for trial in trials if trial.final])
    for warning in dict.fromkeys((*logged, *idle)):
        print_warning(warning)


def _trial_to_json(trial: SweepResult) -> dict[str, Any]:
    return {
        "params": dict(trial.params),
        "final": dict(trial.final),
        "reason": trial.reason,
        "run": trial.history.get("run") if trial.history else None,
    }


def _show_trials(trials: list[SweepResult], metric: str, folder: Path) -> None:
    from murmur.simulation.search.sweep import columns, rows

    params, metrics = columns(trials)
    print_table(f"{len(trials)} simulations, by {metric}", [*params, *metrics, "rounds", "s", "run", ""], rows(trials))
    out.print(f"table.csv, curves.csv, sweep.svg and sweep.ipynb are in [bold]{plain(str(folder))}[/]")


def _list_points(
    target: str, settings: Mapping[str, str], arguments: list[str], secure: str | None, file: Path | None
) -> list[SweepPoint]:
    """Return every distinct combination of the varied settings. All are validated before the first simulation.

    A setting varies if it has a list of values, in the target's recipe.toml or in `settings`.

    Args:
        target: What to simulate.
        settings: The texts of --set by key, each a value or values with commas.
        arguments: The arguments of `murmur simulate` that all points share.
        secure: The value of --secure, if any.
        file: The value of --recipe, if any.

    Raises:
        OperatorError: No setting varies, one varies without effect, or a combination is not a valid recipe.
    """
    from murmur.protocol.recipe import apply_changes, parse_recipe
    from murmur.protocol.recipes.choices import as_changes
    from murmur.protocol.recipes.inputs import InputKind
    from murmur.protocol.recipes.resolve import require_supported
    from murmur.protocol.recipes.short_form import short_json
    from murmur.simulation.resolve_recipe import UNNAMED, recipe_file_of
    from murmur.simulation.search.effects import require_effect
    from murmur.simulation.search.sweep import axes, grid

    path = recipe_file_of(target, file)
    # UNNAMED has only a name and a task, so all defaults apply.
    values: dict[str, Any] = toml.read(path, missing=f"there is no recipe {path}") if path else dict(UNNAMED)
    values.pop("tune", None)  # only `murmur tune` reads this table

    # `apply_changes` modifies its first argument.
    if secure is not None:
        apply_changes(values, {"secure__on": secure != "off"})
    for name, text in settings.items():
        apply_changes(values, as_changes({name: _parse_value(text)}))

    varied = axes(values)
    if not varied:
        raise OperatorError("no setting varies: use --set train.lr=0.1,0.01, or lists in recipe.toml")
    kind = InputKind.of(target)
    require_effect(kind, varied)
    fixed_flags = [_flag(name, text) for name, text in settings.items() if name not in varied]

    points_by_key: dict[str, SweepPoint] = {}
    for params in grid(varied):
        point_values = json.loads(json.dumps(values))  # a deep copy
        apply_changes(point_values, as_changes(params))
        point_values.pop("args", None)
        recipe = parse_recipe(point_values, where=", ".join(f"{name} = {value}" for name, value in params.items()))
        require_supported(recipe, kind)

        varied_flags = [_flag(name, json.dumps(value)) for name, value in params.items()]
        point_arguments = (target, *arguments, *varied_flags, *fixed_flags)
        point = SweepPoint(params=params, arguments=point_arguments, recipe=short_json(recipe))
        points_by_key[point.key] = point
    return list(points_by_key.values())


def _flag(key: str, text: str) -> str:
    """Return the option that gives `murmur simulate` a setting, or an argument for its script."""
    from murmur.protocol.arguments import ARGUMENTS

    return f"--option={key.removeprefix(ARGUMENTS)}={text}" if key.startswith(ARGUMENTS) else f"--set={key}={text}"


def _parse_value(text: str) -> Any:
    """Parse a value of --set as TOML, or else as a comma-separated list of values, or else keep it as text."""
    try:
        return toml.parse(f"v = {text}")["v"]
    except ValueError:
        if "," in text:
            return [_parse_value(part.strip()) for part in text.split(",")]
        return text


def _names_module(target: str) -> bool:
    """Return whether a target is package.module:Name, not a file or a folder."""
    source = target.rpartition(":")[0]
    return bool(source) and not source.endswith(".py")


def _simulate_command(point: SweepPoint) -> tuple[str, ...]:
    # "--resume last" continues an unfinished run of the same command if there is one, and else starts one.
    return ("murmur", "simulate", *point.arguments, "--resume", "last", "--json")
