"""`murmur sweep`: simulates all combinations of some settings, several at a time, with a table and a chart."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from subprocess import Popen
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from murmur.child_processes import Children
from murmur.options import Json, Option, parse_pairs
from murmur.output import FAILED, err, exit_on_error, out, plain, print_json, print_table
from murmur.protocol.errors import OperatorError
from murmur.protocol.system import toml

if TYPE_CHECKING:
    from murmur.simulation.search.sweep import SweepResult, Value

FIRST_BYTES = 1 << 30  # assumed memory of a simulation until one has been measured
LOOK_S = 0.2


@dataclass(frozen=True, kw_only=True, slots=True)
class SweepPoint:
    """A combination of settings, and the command line of its simulation."""

    params: Mapping[str, Value]
    arguments: tuple[str, ...]
    recipe: str  # as JSON: with another recipe file, it is another point

    @property
    def key(self) -> str:
        return sha256(json.dumps([self.arguments, self.recipe]).encode()).hexdigest()[:16]


@exit_on_error()
def sweep(
    target: Annotated[str, typer.Argument(help="as for `murmur simulate`; lists in recipe.toml are varied")],
    set_: Annotated[
        list[str] | None, typer.Option("--set", help="values to combine: train.lr=0.1,0.01; or one value for all")
    ] = None,
    clients: Annotated[int, typer.Option(min=1, help="number of simulated clients")] = 10,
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
    from murmur.simulation.search.sweep import (
        SweepResult,
        columns,
        curves_csv,
        notebook,
        picture,
        ranked,
        rows,
        table_csv,
    )
    from murmur.simulation.sigterm import ended_by_sigterm

    given = {"clients": clients, "rounds": rounds, "cohort": cohort, "seed": seed, "secure": secure, "backend": backend}
    arguments = [f"--{name}={value}" for name, value in given.items() if value is not None]
    arguments += [f"--option={o}" for o in option or ()]
    data = data or Path(os.environ.get("MURMUR_DATA", "murmur-data"))
    points = _points(target, set_, [*arguments, "--data", str(data)], secure)
    done = folder / "points"
    done.mkdir(parents=True, exist_ok=True)
    missing = [p for p in points if not (done / f"{p.key}.json").exists()]
    with ExitStack() as stack:
        stack.enter_context(ended_by_sigterm())
        bar = stack.enter_context(_bar(hidden=json_ or not err.is_terminal))
        shown = bar.add_task("sweeping", total=len(points), completed=len(points) - len(missing))
        reasons: dict[str, str] = {}
        for point, said in _run(missing, folder / "logs", jobs or os.cpu_count() or 1):
            trial = _read(point, said)
            if trial.history:
                kept = done / f"{point.key}.json"
                kept.with_suffix(".new").write_text(said)
                kept.with_suffix(".new").replace(kept)
            else:
                reasons[point.key] = trial.reason
            bar.advance(shown)
            if not json_:
                values = "  ".join(f"{name} {value:.4g}" for name, value in sorted(trial.final.items()))
                bar.console.print(plain(f"{trial.label}: {values or trial.reason}"), soft_wrap=True)
    trials: list[SweepResult] = []
    for p in points:
        kept = done / f"{p.key}.json"
        trials.append(
            _read(p, kept.read_text()) if kept.exists() else SweepResult(params=p.params, reason=reasons[p.key])
        )
    trials = ranked(trials, metric)
    for name, text in (
        ("table.csv", table_csv(trials)),
        ("curves.csv", curves_csv(trials)),
        ("sweep.svg", picture(trials, metric)),
        ("sweep.ipynb", notebook(f"Sweep of {target}", metric)),
    ):
        (folder / name).write_text(text)
    if json_:
        told = [{"params": dict(t.params), "final": dict(t.final), "reason": t.reason,
                 "run": t.history.get("run") if t.history else None} for t in trials]  # fmt: skip
        print_json({"metric": metric, "trials": told, "folder": str(folder)})
    else:
        params, metrics = columns(trials)
        print_table(
            f"{len(trials)} simulations, by {metric}", [*params, *metrics, "rounds", "s", "run", ""], rows(trials)
        )
        out.print(f"table.csv, curves.csv, sweep.svg and sweep.ipynb are in [bold]{plain(str(folder))}[/]")
    raise typer.Exit(FAILED if any(t.reason for t in trials) else 0)


def _points(target: str, settings: list[str] | None, arguments: list[str], secure: str | None) -> list[SweepPoint]:
    """Every combination of the varied settings; all are checked before the first simulation."""
    from murmur.protocol.recipe import changed, parse_recipe
    from murmur.simulation.resolve_recipe import UNNAMED
    from murmur.simulation.search.sweep import axes, grid

    path = Path(target) / "recipe.toml"
    values: dict[str, Any] = toml.read(path, missing="") if path.exists() else dict(UNNAMED)
    values.pop("tune", None)
    if secure is not None:
        changed(values, {"secure__on": secure != "off"})
    for dotted, given in parse_pairs(settings).items():
        changed(values, {dotted.replace(".", "__"): _value(given)})
    varied = axes(values)
    if not varied:
        raise OperatorError("no setting varies: use --set train.lr=0.1,0.01, or lists in recipe.toml")
    fixed = [name for name in parse_pairs(settings) if name not in varied]
    found: dict[str, SweepPoint] = {}
    for params in grid(varied):
        whole = json.loads(json.dumps(values))
        changed(whole, {name.replace(".", "__"): value for name, value in params.items()})
        recipe = parse_recipe(whole, where=", ".join(f"{name} = {value}" for name, value in params.items()))
        flags = [f"--set={name}={json.dumps(value)}" for name, value in params.items()]
        flags += [f"--set={name}={parse_pairs(settings)[name]}" for name in fixed]
        made = SweepPoint(params=params, arguments=(target, *arguments, *flags), recipe=recipe.model_dump_json())
        found[made.key] = made
    return list(found.values())


def _value(given: str) -> Any:
    """TOML, comma-separated values, or text."""
    try:
        return toml.parse(f"v = {given}")["v"]
    except ValueError:
        return [_value(part.strip()) for part in given.split(",")] if "," in given else given


def _run(points: Sequence[SweepPoint], logs: Path, jobs: int) -> Iterator[tuple[SweepPoint, str]]:
    """The output of each simulation when it ends; runs as many at a time as `jobs` and memory allow."""
    waiting = list(points)
    running = dict[str, tuple[SweepPoint, Popen[bytes]]]()
    largest = FIRST_BYTES
    threads = str(max(1, (os.cpu_count() or 1) // min(jobs, max(1, len(points)))))
    with Children(logs) as children:
        while waiting or running:
            measured = [_peak_bytes(child.pid) for _, child in running.values()]
            largest = max([largest if largest != FIRST_BYTES or not any(measured) else 0, *measured])
            if waiting and len(running) < jobs and (not running or _free_bytes() > 1.2 * largest):
                point = waiting.pop(0)
                command = ("murmur", "simulate", *point.arguments, "--resume", "last", "--json")
                environment = {"OMP_NUM_THREADS": threads}
                running[point.key] = point, children.start(point.key, *command, environment=environment)
                continue
            for key, (point, child) in list(running.items()):
                if child.poll() is not None:
                    del running[key]
                    yield point, (logs / f"{key}.log").read_text(errors="replace")
            time.sleep(LOOK_S)


def _read(point: SweepPoint, said: str) -> SweepResult:
    """Parse the last line of a simulation's output: its history, or its error."""
    from murmur.simulation.search.sweep import SweepResult

    last = said.strip().rpartition("\n")[2]
    try:
        return SweepResult(params=point.params, history=json.loads(last))
    except ValueError:
        return SweepResult(params=point.params, reason=last.removeprefix("error: ") or "the process was killed")


def _peak_bytes(pid: int) -> int:
    return _of_proc(Path(f"/proc/{pid}/status"), "VmHWM:")


def _free_bytes() -> float:
    return _of_proc(Path("/proc/meminfo"), "MemAvailable:") or float("inf")


def _of_proc(path: Path, name: str) -> int:
    """A value in kilobytes from a file in /proc, in bytes; 0 if missing."""
    try:
        lines = path.read_text().splitlines()
    except OSError:
        return 0
    return next((int(line.split()[1]) * 1024 for line in lines if line.startswith(name)), 0)


def _bar(*, hidden: bool) -> Progress:
    columns = (TextColumn("sweeping"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    return Progress(*columns, console=err, disable=hidden)
