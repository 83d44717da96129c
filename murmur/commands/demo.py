"""`murmur demo`: a coordinator and four hospitals on this machine, each a process with its own folder and data.

The only differences to production are safe on loopback: plain HTTP, to avoid a browser warning, and automatic approval
of the hospitals' keys after comparing fingerprints.
"""

from __future__ import annotations

import multiprocessing
import shutil
import signal
import sys
import time
from contextlib import redirect_stdout
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.console import Console

from murmur.child_processes import Children
from murmur.output import FAILED, err, exit_on_error, fail, out, plain, print_json
from murmur.protocol.errors import OperatorError

if TYPE_CHECKING:
    from murmur.client import Client
    from murmur.protocol.evaluation.comparison import Baselines
    from murmur.protocol.recipe import Recipe
    from murmur.simulation import Federation

HOSPITALS = ("cleveland", "hungarian", "switzerland", "va")
MARKER = ".murmur-demo"
DATA = "coordinator"
STUDY_NAME, FORMULA = "heart-disease", "ill ~ age + sex + rate + angina + st"  # columns that all hospitals measured
LINK_S = 86_400.0  # validity of the last line's link: the demo runs until it is stopped


def demo(
    rounds: Annotated[int, typer.Option(min=1, max=1000, help="rounds of training")] = 25,
    strategy: Annotated[str, typer.Option(help="fedprox or fedavg")] = "fedprox",
    processes: Annotated[int, typer.Option(min=1, max=16, help="training processes per hospital")] = 1,
    plain: Annotated[bool, typer.Option("--plain", help="turn off secure aggregation")] = False,
    seed: Annotated[int, typer.Option(help="seed of the model and of the split into training and test rows")] = 0,
    study: Annotated[bool, typer.Option(help="start with statistics and a regression of the tables")] = True,
    exit_: Annotated[bool, typer.Option("--exit", help="exit after the run")] = False,
    json_: Annotated[bool, typer.Option("--json", help="print one JSON object as the last line")] = False,
    folder: Annotated[
        Path, typer.Option("--dir", help="folder to create; an earlier demo's folder is replaced")
    ] = Path("murmur-demo"),
) -> None:
    """Analyze four hospitals' tables and train one model, on this machine, with a dashboard. Needs no setup."""
    if strategy not in ("fedavg", "fedprox"):
        raise typer.BadParameter("fedavg or fedprox", param_hint="--strategy")
    with exit_on_error():
        Demo(folder=folder, rounds=rounds, strategy=strategy, processes=processes, secure=not plain, seed=seed).run(
            with_study=study, stay=not exit_, as_json=json_
        )


@dataclass(kw_only=True)
class Demo:
    """One demonstration. `run` returns when it has ended, or on Ctrl-C; all its processes end with it."""

    folder: Path
    rounds: int
    strategy: str
    processes: int
    secure: bool
    seed: int

    def run(self, *, with_study: bool, stay: bool, as_json: bool) -> None:
        from murmur.commands.coordinator.accounts import sign_in_link
        from murmur.local_federation import wait
        from murmur.protocol.evaluation.comparison import FEDERATED, Baselines

        screen = err if as_json else out
        started = time.monotonic()
        signal.signal(signal.SIGTERM, signal.default_int_handler)  # ends all children, like Ctrl-C
        example = example_folder()
        self.folder = self._fresh(self.folder.resolve())
        recipe = self._recipe(example)
        with (
            Children(self.folder / "logs") as children,
            multiprocessing.get_context("spawn").Pool(1, _ignore_interrupts) as bench,
        ):
            first = bench.apply_async(_first_model, (example, recipe.seed, self.folder / "first.safetensors"))
            trained = bench.apply_async(_train_baselines, (example, recipe))
            client, login = self._coordinator(children)
            screen.print(f"dashboard: [bold]{login}[/]  (the link works once)", soft_wrap=True)
            self._hospitals(children, client, example, with_study)
            screen.print(f"{len(HOSPITALS)} hospitals enrolled, approved and online")
            if with_study:
                self._study(children, client, example, as_json)
            run_id = client.start_run(recipe, first.get())
            self._follow(children, client, run_id, screen)
            model = self.folder / "model.safetensors"
            newest = client.versions(run_id)[0]
            client.pull(newest.sha256, model)
            models, matrix, notes = trained.get()
            models[FEDERATED] = bench.apply(_predict, (example, recipe, model))
            self._show(Baselines.of(models, matrix, notes), time.monotonic() - started, as_json)
            if stay:
                link = sign_in_link(self.folder / DATA, to=f"/runs/{run_id}", lifetime_s=LINK_S)
                screen.print("The dashboard stays up until Ctrl-C. This link signs in once and opens the run:")
                screen.print(f"[bold]{plain(link)}[/]", soft_wrap=True)
                wait(children)

    def _fresh(self, folder: Path) -> Path:
        if folder.exists():
            if any(folder.iterdir()) and not (folder / MARKER).exists():
                raise OperatorError(f"{folder} is not empty and not from a demo: choose another folder with --dir")
            shutil.rmtree(folder)
        folder.mkdir(parents=True)
        (folder / MARKER).touch()
        return folder

    def _recipe(self, example: Path) -> Recipe:
        from murmur.protocol.recipe import load_recipe

        changes: dict[str, Any] = {"rounds": self.rounds, "seed": self.seed, "secure__on": self.secure}
        if self.strategy == "fedavg":
            changes |= {"strategy__name": "fedavg", "strategy__mu": 0.0}
        return load_recipe(example / "recipe.toml", **changes)

    def _coordinator(self, children: Children) -> tuple[Client, str]:
        from murmur.local_federation import start_coordinator

        return start_coordinator(children, self.folder / DATA, self.folder / "logs" / "coordinator.log")

    def _hospitals(self, children: Children, client: Client, example: Path, with_study: bool) -> None:
        from murmur.clients.settings import SitePolicy, TaskEntry
        from murmur.local_federation import admit, start_agent, until
        from murmur.protocol.studies import STUDY

        for name in HOSPITALS:
            folder = self.folder / name
            folder.mkdir()
            options = {"data": str(folder / "patients.csv"), "seed": self.seed}
            shutil.copy(example / "data" / f"processed.{name}.data", folder / "patients.csv")
            tasks = {"heart": TaskEntry(reference=f"{example / 'task.py'}:Heart", options=options)}
            if with_study:
                shutil.copy(example / "data" / "study.toml", folder)
                shutil.copy(example / "data" / "map.toml", folder)
                tasks[STUDY_NAME] = TaskEntry(reference=f"{STUDY}{folder / 'map.toml'}")
            admit(
                client,
                folder,
                name=name,
                tasks=tasks,
                processes=self.processes,
                policy=SitePolicy(require_secure=self.secure),
            )
            start_agent(children, name, folder)

        def online() -> bool | None:
            self._check(children)
            return all(v.online and (v.info.get("studies") or not with_study) for v in client.clients()) or None

        until(online, "the hospitals did not come online")

    def _study(self, children: Children, client: Client, example: Path, as_json: bool) -> None:
        """What `murmur study publish`, `stats` and `fit` do."""
        from murmur.commands.study.show import show_result
        from murmur.studies import plan
        from murmur.study_results import RegressionResult
        from murmur.tables.study import load_study

        dictionary = load_study(example / "data" / "study.toml")
        plot = self.folder / "forest.svg"
        study = client.publish_study(dictionary.name, dictionary.values)
        with redirect_stdout(sys.stderr if as_json else sys.stdout):
            for analysis in (plan.statistics(dictionary), plan.regression(dictionary, FORMULA)):
                run_id = study.start(analysis)
                out.print(f"\n[bold]{analysis.kind.capitalize()} from masked sums[/]")
                self._follow(children, client, run_id, Console(quiet=True))
                show_result(result := study.result(run_id))
                if isinstance(result, RegressionResult):
                    result.to_csv(self.folder / "regression.csv")
                    result.plot(plot)
            out.print(f"forest plot: {plain(plot)}\n\n[bold]Training a PyTorch model[/]", soft_wrap=True)

    def _follow(self, children: Children, client: Client, run_id: str, screen: Console) -> None:
        from murmur.commands.run.watch import follow

        state = "running"
        for _event, after in follow(client, client.run(run_id), screen):
            state = after
            self._check(children)
        if state != "finished":
            reason = client.run(run_id).run.reason
            fail(f"the run is {state}: {reason}; the logs are in {self.folder / 'logs'}", FAILED)

    def _check(self, children: Children) -> None:
        if dead := children.dead():
            raise OperatorError(f"a process of the demo ended with code {dead[0]}; see {self.folder / 'logs'}")

    def _report(self, baselines: Baselines, seconds: float) -> dict[str, Any]:
        columns = {"local": "alone", "pooled": "pooled", "federated": "federated"}
        rows = {
            name: {kind: round(one.metrics[model]["accuracy"].value, 4) for kind, model in columns.items()}
            for name, one in baselines.clients.items()
        }
        return {
            "hospitals": rows,
            "mean": {kind: round(baselines.mean(model, "accuracy"), 4) for kind, model in columns.items()},
            "baselines": baselines.model_dump(mode="json"),
            "seconds": round(seconds, 2),
            "rounds": self.rounds,
            "secure": self.secure,
            "strategy": self.strategy,
            "processes": self.processes,
        }

    def _show(self, baselines: Baselines, seconds: float, as_json: bool) -> None:
        from murmur.commands.model.evaluate import print_section
        from murmur.web.paper.comparison import baselines_section

        kind = "secure aggregation" if self.secure else "no masking"
        title = f"Each hospital alone, all data pooled, and federated: {self.strategy}, {self.rounds} rounds, {kind}"
        with redirect_stdout(sys.stderr if as_json else sys.stdout):
            print_section(replace(baselines_section(baselines, "accuracy", matrix=False), title=title))
            out.print(f"{seconds:.0f} s", style="dim")
        if as_json:
            print_json(self._report(baselines, seconds))


def example_folder() -> Path:
    """The hospitals' example: next to the package in a clone, inside it when installed."""
    package = Path(__file__).resolve().parents[1]
    for root in (package.parent, package):
        if (root / "examples" / "hospitals" / "task.py").exists():
            return root / "examples" / "hospitals"
    raise OperatorError(f"the demo's data is missing from {package}: install Murmur again")


def _ignore_interrupts() -> None:
    # Ctrl-C in a terminal reaches every child, but the demo ends them itself
    signal.signal(signal.SIGINT, signal.SIG_IGN)


def _first_model(example: Path, seed: int, path: Path) -> Path:
    from murmur.clients.engine.state import initial_model
    from murmur.clients.task import load_task

    options = {"data": str(example / "data" / f"processed.{HOSPITALS[0]}.data")}
    initial_model(load_task(f"{example / 'task.py'}:Heart", options), seed, path)
    return path


@cache
def _federation(example: Path, seed: int) -> Federation:
    import torch

    from murmur.simulation import find_federation

    torch.set_num_threads(1)
    return find_federation(str(example), options={"seed": seed})[0]


def _train_baselines(example: Path, recipe: Recipe) -> Any:
    from murmur.simulation.baselines import train_baselines

    return train_baselines(_federation(example, recipe.seed), recipe)


def _predict(example: Path, recipe: Recipe, model: Path) -> Any:
    from murmur.simulation.baselines import predict_at_clients

    return predict_at_clients(_federation(example, recipe.seed), recipe, model)
