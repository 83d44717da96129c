"""`murmur simulate`: runs a simulation with progress output and a final table."""

from __future__ import annotations

import os
from contextlib import ExitStack, closing
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from murmur.commands.model.evaluate import print_section
from murmur.options import SECURE, Json, Option, Set, parse_changes, parse_values
from murmur.output import err, exit_on_error, out, plain, print_json, print_table
from murmur.protocol.errors import OperatorError

if TYPE_CHECKING:
    from murmur.coordinator.store.simulations import Simulated
    from murmur.protocol.recipe import Recipe
    from murmur.simulation import History
    from murmur.simulation.run_store import RunStore, Versions
    from murmur.simulation.worlds.settings import World

LAST = "last"  # instead of a run's id


@exit_on_error()
def simulate(
    target: Annotated[
        str,
        typer.Argument(help="folder with task.py and recipe.toml, module:name of a federation, or flower:APP"),
    ] = "",
    clients: Annotated[int, typer.Option(min=1, help="number of simulated clients")] = 10,
    rounds: Annotated[int | None, typer.Option(min=0, help="overrides the recipe")] = None,
    cohort: Annotated[int | None, typer.Option(min=0, help="clients per round, overrides the recipe; 0: all")] = None,
    seed: Annotated[int | None, typer.Option(help="overrides the recipe")] = None,
    secure: Annotated[
        str | None,
        typer.Option(
            metavar="[real|ideal|off]",
            help="real, also without a value: masked updates; ideal: same result without masks; off, also "
            "--plain: plain updates \\[default: from the recipe]",
        ),
    ] = None,
    backend: Annotated[str, typer.Option(help="auto, vectorized, sequential, processes or ray")] = "auto",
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
    init: Annotated[Path | None, typer.Option(help="file with the first model (safetensors)")] = None,
    baselines: Annotated[
        bool, typer.Option("--baselines", help="compare with training at each client alone, and on the pooled data")
    ] = False,
    save: Annotated[Path | None, typer.Option(help="file for the final model (safetensors)")] = None,
    data: Annotated[Path | None, typer.Option(help="data folder that stores the run \\[default: murmur-data]")] = None,
    store: Annotated[bool, typer.Option("--store/--no-store", help="store the run in the data folder")] = True,
    all_versions: Annotated[
        bool, typer.Option("--all-versions", help="keep the files of all versions, not only the first and the latest")
    ] = False,
    test_clients: Annotated[
        int, typer.Option(min=0, help="number of clients that do not train and whose test data measures every version")
    ] = 0,
    test_task: Annotated[
        str, typer.Option(help="task whose test data measures every version instead: file.py:Class or module:Class")
    ] = "",
    test_every: Annotated[int, typer.Option(min=1, help="rounds between tests")] = 1,
    patience: Annotated[int, typer.Option(min=0, help="end after this many tests without improvement; 0: never")] = 0,
    test_metric: Annotated[str, typer.Option(help="metric for --patience")] = "loss",
    resume: Annotated[
        str, typer.Option(metavar="RUN", help="continue an interrupted run; last: the latest of this command")
    ] = "",
    plot: Annotated[Path | None, typer.Option(help="file for a chart of the simulated time (SVG)")] = None,
    json_: Json = False,
) -> None:
    """Simulate many clients on this machine, with the tasks and algorithms of a real run."""
    from murmur.protocol.recipe import parse_recipe
    from murmur.simulation import CentralTest
    from murmur.simulation import simulate as run_simulation
    from murmur.simulation.resolve_recipe import UNNAMED
    from murmur.simulation.run_store import RunStore
    from murmur.simulation.sigterm import ended_by_sigterm
    from murmur.simulation.worlds.picture import picture
    from murmur.web.paper.comparison import baselines_section

    if secure not in (None, *SECURE):
        raise typer.BadParameter("real, ideal or off", param_hint="--secure")
    if not target and not resume:
        raise typer.BadParameter("name what to simulate, or use --resume RUN", param_hint="TARGET")
    options = parse_values(option)
    data = (data or Path(os.environ.get("MURMUR_DATA", "murmur-data"))) if store else None
    versions: Versions = "all" if all_versions else "newest"
    test = {
        "clients": test_clients,
        "task": test_task,
        "every": test_every,
        "patience": patience,
        "metric": test_metric,
    }
    there, changes = _world(world, parse_changes(set_))
    if plot is not None and there is None and not resume:
        raise OperatorError("--plot needs --world")
    if changes and secure is not None:  # a recipe is validated as a whole, including masks
        changes = {"secure__on": secure != "off"} | changes
    given: dict[str, Any] = {"clients": clients, "options": options, "backend": backend, "workers": workers, "ray": ray}
    if tested := _test(test):
        given["test"] = tested
    given |= ({"init": str(init.resolve())} if init else {}) | ({"baselines": True} if baselines else {})
    given["world"] = there.model_dump(mode="json", exclude_defaults=True) if there else None
    changed: dict[str, Any] = {"rounds": rounds, "cohort": cohort, "seed": seed, "secure": secure}
    with ExitStack() as stack:
        stack.enter_context(ended_by_sigterm())
        stored = None
        if resume and resume != LAST:
            stored = stack.enter_context(closing(RunStore(_needed(data), versions=versions)))
            target, recipe, given = _again(stored.find(resume), target)
            given = given | ({"baselines": True} if baselines else {})
            changed = {}
        else:
            recipe = _recipe(target, changes)
            if data is not None:
                total = (recipe or parse_recipe(UNNAMED)).rounds if rounds is None else rounds
                call = {"target": _absolute(target), "recipe": _digest(recipe), **given, **changed}
                stored = stack.enter_context(closing(RunStore(data, versions=versions, call=call)))
                resume = _last(stored, total, resume)
        if tested := given.get("test"):
            given["test"] = CentralTest(**tested)
        try:
            history = run_simulation(
                target, recipe, **given, **changed, store=stored, resume=resume, progress=not json_
            )
        except KeyboardInterrupt:
            if stored is not None and stored.id:
                err.print(f"interrupted: continue with `murmur simulate --resume {stored.id}`", soft_wrap=True)
            raise
        if save is not None:
            history.save(save)
        if plot is not None and history.world is not None:
            plot.write_text(picture(history))
    if json_:
        return print_json(history.to_json())
    _show(history, ideal=secure == "ideal")
    if history.baselines:
        out.print()
        print_section(baselines_section(history.baselines))
    if history.run:
        out.print(
            f"run [bold]{history.run}[/] is stored in {plain(str(data))}: [bold]murmur coordinator serve[/] shows it"
        )


def _needed(data: Path | None) -> Path:
    if data is None:
        raise OperatorError("--resume needs a stored run: remove --no-store")
    return data


def _again(found: Simulated, target: str) -> tuple[str, Recipe, dict[str, Any]]:
    """The federation, the recipe and the arguments of a resumed run."""
    call = found.about.get("call")
    if not call and not target:
        raise OperatorError("this run was started from Python: continue with simulate(..., store=..., resume=...)")
    call = call or {}
    kept = ("clients", "options", "backend", "workers", "ray", "world", "test", "init", "baselines")
    given = {name: call[name] for name in kept if name in call}
    return target or call["target"], found.recipe, given


def _last(stored: RunStore, rounds: int, resume: str) -> str:
    """The newest unfinished run of this command if it should be resumed; otherwise only mention it."""
    for run_id, done in stored.unfinished():
        if resume:
            return run_id
        err.print(
            f"[dim]{run_id} was started with the same command and stopped after {done} of {rounds} rounds. To "
            f"continue it: `murmur simulate --resume {run_id}`. This is a new run.[/]",
            soft_wrap=True,
        )
    return ""


def _absolute(target: str) -> str:
    """A target that is valid in any current folder."""
    path, colon, name = target.rpartition(":") if not Path(target).exists() else (target, "", "")
    return f"{Path(path).resolve()}{colon}{name}" if path and Path(path).exists() else target


def _digest(recipe: Recipe | None) -> str:
    return sha256(recipe.model_dump_json().encode()).hexdigest() if recipe else ""


def _recipe(target: str, changes: dict[str, Any]) -> Recipe | None:
    """The folder's recipe with the changes; None if there is neither."""
    from murmur.protocol.recipe import changed, load_recipe, parse_recipe
    from murmur.simulation.resolve_recipe import UNNAMED

    path = Path(target) / "recipe.toml"
    if path.exists():
        return load_recipe(path, **changes)
    if not changes:
        return None
    # the same default as without changes
    masks = {"secure": {"on": any(name.startswith("secure__") for name in changes)}}
    return parse_recipe(changed(UNNAMED | masks, changes))


def _world(given: str | None, changes: dict[str, Any]) -> tuple[World | None, dict[str, Any]]:
    """The simulated world with its changes, if there is one, and the changes of the recipe."""
    from murmur.simulation.worlds.settings import load_world

    own = {name.removeprefix("world__"): value for name, value in changes.items() if name.startswith("world__")}
    rest = {name: value for name, value in changes.items() if not name.startswith("world__")}
    if given is None and own:
        raise OperatorError(f"--set world.{min(own)} needs --world")
    return load_world(given, own) if given is not None else None, rest


def _test(test: dict[str, Any]) -> dict[str, Any] | None:
    """The settings of the central test, in the stored format; None if there are none."""
    if not test["clients"] and not test["task"]:
        if test["patience"] or test["every"] > 1:
            raise OperatorError("--patience and --test-every need --test-clients or --test-task")
        return None
    return test | {"task": _absolute(test["task"])}


def _show(history: History, *, ideal: bool) -> None:
    from murmur.commands.run.report import show_privacy
    from murmur.privacy.dp.plan import view_of
    from murmur.protocol.messages import TRAIN_LOSS
    from murmur.protocol.recipe_sections import CLIPPED
    from murmur.web.text.labels import took
    from murmur.world_report import show_world

    names = sorted(history.final)
    world = history.world
    tests = history.tests
    tested = sorted({name for found in tests.values() for name in found})
    times = [took(at) for at in world.versions_s] if world else []
    losses = [None, *(r.train_loss if r.trained else None for r in history.rounds)]
    rows = [
        (n, *times[n : n + 1], losses[n], *(metrics.get(name) for name in names),
         *(tests.get(n, {}).get(name) for name in tested))
        for n, metrics in enumerate(history.versions)
    ]  # fmt: skip
    shown = rows if len(rows) <= 30 else [rows[round(i * (len(rows) - 1) / 19)] for i in range(20)]
    kind = "ideal sums" if ideal else "masked" if history.recipe.secure.on else "plain"
    strategy = history.recipe.strategy.name
    print_table(
        f"{history.clients} clients, {strategy}, {kind}",
        ("version", *(["after"] if world else ()), TRAIN_LOSS, *names, *(f"test {n}" for n in tested)),
        shown,
    )
    seconds = sum(r.seconds for r in history.rounds)
    why = f": {plain(history.unsuited)}" if history.unsuited else ""
    out.print(f"{len(history.rounds)} rounds in {seconds:.1f} s, {history.backend}{why}", soft_wrap=True)
    if (best := history.best) is not None:
        values = ", ".join(f"{name} {value:.4g}" for name, value in sorted(history.versions[best].items()))
        out.print(f"best version by {history.recipe.selects_by}: {best}, with {values}", soft_wrap=True)
    elif history.recipe.selects_by:
        err.print(f'[yellow]no client measured {history.recipe.selects_by}[/]: give the task data("validation")')
    if world:
        show_world(world)
    if history.ended:
        err.print(f"[bold red]ended early[/]: {plain(history.ended)}", soft_wrap=True)
    clipped = max((r.clipped for r in history.rounds), default=0.0)
    if clipped > CLIPPED:
        out.print(f"Up to {clipped:.2%} of a round's values were clipped to secure.clip_value: raise it")
    if still := [r.n for r in history.rounds if not r.moved]:
        said = f"{len(still)} of {len(history.rounds)} rounds changed no weight, the first is round {still[0]}"
        out.print(f'[yellow]{said}[/]: with train.precision = "fp16", steps that overflow are skipped', soft_wrap=True)
    if history.ledger:
        show_privacy(view_of(history.recipe, history.ledger, "pld"))
    if spent := [e.value for e in history.epsilons().values()]:
        out.print(
            f"epsilon {min(spent):.3g} to {max(spent):.3g} at delta {history.recipe.dp.delta:g}, per training "
            f"example, {len(spent)} clients (RDP); it does not protect the metrics above"
        )
