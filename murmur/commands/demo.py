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
MARKER_FILE = ".murmur-demo"  # marks a folder that the next demo may delete
COORDINATOR_FOLDER = "coordinator"
STUDY_NAME = "heart-disease"
FORMULA = "ill ~ age + sex + rate + angina + st"  # columns that all hospitals measured
LINK_LIFETIME_S = 86_400.0  # of the link in the last line: the demo runs until it is stopped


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
        demonstration = Demo(
            folder=folder, rounds=rounds, strategy=strategy, processes=processes, secure=not plain, seed=seed
        )
        demonstration.run(with_study=study, stay=not exit_, as_json=json_)


@dataclass(kw_only=True)
class Demo:
    """One demonstration. The attributes are the options of `murmur demo`."""

    folder: Path
    rounds: int
    strategy: str
    processes: int
    secure: bool
    seed: int

    def run(self, *, with_study: bool, stay: bool, as_json: bool) -> None:
        """Start the federation, train the model, and compare it with training alone and on the pooled data.

        All its processes end with it, also after an error or Ctrl-C.

        Args:
            with_study: Compute statistics and a regression before the training.
            stay: Keep the dashboard up afterwards, until Ctrl-C.
            as_json: Print the result as JSON, and everything else to standard error.
        """
        from murmur.commands.coordinator.accounts import sign_in_link
        from murmur.local_federation import wait
        from murmur.protocol.evaluation.comparison import FEDERATED, Baselines

        screen = err if as_json else out
        started = time.monotonic()
        signal.signal(signal.SIGTERM, signal.default_int_handler)  # ends all children, like Ctrl-C
        example = example_folder()
        self.folder = self._create_folder(self.folder.resolve())
        recipe = self._load_recipe(example)

        with (
            Children(self.folder / "logs") as children,
            multiprocessing.get_context("spawn").Pool(1, _ignore_interrupts) as worker,
        ):
            # The worker does everything that needs PyTorch, while the federation starts and trains.
            first_model_file = self.folder / "first.safetensors"
            pending_first_model = worker.apply_async(_write_first_model, (example, recipe.seed, first_model_file))
            pending_baselines = worker.apply_async(_train_baselines, (example, recipe))

            client, login = self._start_coordinator(children)
            screen.print(f"dashboard: [bold]{login}[/]  (the link works once)", soft_wrap=True)
            self._start_hospitals(children, client, example, with_study)
            screen.print(f"{len(HOSPITALS)} hospitals enrolled, approved and online")
            if with_study:
                self._run_study(children, client, example, as_json)

            run_id = client.start_run(recipe, pending_first_model.get())
            self._follow(children, client, run_id, screen)
            model_file = self.folder / "model.safetensors"
            newest_version = client.versions(run_id)[0]
            client.pull(newest_version.sha256, model_file)

            # The predictions are by model and hospital. The metrics are those of each hospital's own model at each one.
            predictions, cross_site_metrics, notes = pending_baselines.get()
            predictions[FEDERATED] = worker.apply(_predict, (example, recipe, model_file))
            baselines = Baselines.of(predictions, cross_site_metrics, notes)
            self._show_comparison(baselines, time.monotonic() - started, as_json)

            if stay:
                link = sign_in_link(self.folder / COORDINATOR_FOLDER, to=f"/runs/{run_id}", lifetime_s=LINK_LIFETIME_S)
                screen.print("The dashboard stays up until Ctrl-C. This link signs in once and opens the run:")
                screen.print(f"[bold]{plain(link)}[/]", soft_wrap=True)
                wait(children)  # until Ctrl-C, or until one of the processes ends

    def _create_folder(self, folder: Path) -> Path:
        """Create the demo's folder and return it. It replaces an earlier demo's folder, but never other files."""
        if folder.exists():
            if any(folder.iterdir()) and not (folder / MARKER_FILE).exists():
                raise OperatorError(f"{folder} is not empty and not from a demo: choose another folder with --dir")
            shutil.rmtree(folder)
        folder.mkdir(parents=True)
        (folder / MARKER_FILE).touch()
        return folder

    def _load_recipe(self, example: Path) -> Recipe:
        from murmur.protocol.recipe import load_recipe

        changes: dict[str, Any] = {"rounds": self.rounds, "seed": self.seed, "secure__on": self.secure}
        if self.strategy == "fedavg":
            changes |= {"strategy__name": "fedavg", "strategy__mu": 0.0}
        return load_recipe(example / "recipe.toml", **changes)

    def _start_coordinator(self, children: Children) -> tuple[Client, str]:
        """Start the coordinator, and return a connection to it and a one-time sign-in link."""
        from murmur.local_federation import start_coordinator

        return start_coordinator(children, self.folder / COORDINATOR_FOLDER, self.folder / "logs" / "coordinator.log")

    def _start_hospitals(self, children: Children, client: Client, example: Path, with_study: bool) -> None:
        """Give each hospital a folder with its data, enroll it and start its agent. Then wait until all are online."""
        from murmur.clients.settings import SitePolicy, TaskEntry
        from murmur.local_federation import admit, start_agent, wait_until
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

            # Invite, enroll and approve it.
            admit(
                client,
                folder,
                name=name,
                tasks=tasks,
                processes=self.processes,
                policy=SitePolicy(require_secure=self.secure),
            )
            start_agent(children, name, folder)

        def all_online() -> bool | None:
            self._require_alive(children)
            for hospital in client.clients():
                # The agent reports the state of its studies with its polls.
                is_ready = hospital.online and (hospital.info.get("studies") or not with_study)
                if not is_ready:
                    return None  # `wait_until` keeps waiting only for None
            return True

        wait_until(all_online, "the hospitals did not come online")

    def _run_study(self, children: Children, client: Client, example: Path, as_json: bool) -> None:
        """Publish the example's study, and show its statistics and a regression, as the `murmur study` commands do."""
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
                result = study.result(run_id)
                show_result(result)
                if isinstance(result, RegressionResult):
                    result.to_csv(self.folder / "regression.csv")
                    result.plot(plot)
            out.print(f"forest plot: {plain(plot)}\n\n[bold]Training a PyTorch model[/]", soft_wrap=True)

    def _follow(self, children: Children, client: Client, run_id: str, screen: Console) -> None:
        """Show a run until it ends. Exit with an error if it does not finish, or if a process of the demo dies."""
        from murmur.commands.run.watch import follow

        state = "running"
        for _event, new_state in follow(client, client.run(run_id), screen):
            state = new_state
            self._require_alive(children)

        if state != "finished":
            reason = client.run(run_id).run.reason
            fail(f"the run is {state}: {reason}; the logs are in {self.folder / 'logs'}", FAILED)

    def _require_alive(self, children: Children) -> None:
        if exit_codes := children.exit_codes():
            raise OperatorError(f"a process of the demo ended with code {exit_codes[0]}; see {self.folder / 'logs'}")

    def _json_report(self, baselines: Baselines, seconds: float) -> dict[str, Any]:
        """Return the output of --json: the accuracy of the three models at each hospital, and the demo's settings."""
        models = {"local": "alone", "pooled": "pooled", "federated": "federated"}  # by their key in the JSON
        accuracies: dict[str, dict[str, float]] = {}
        for name, hospital in baselines.clients.items():
            accuracies[name] = {
                key: round(hospital.metrics[model]["accuracy"].value, 4) for key, model in models.items()
            }

        return {
            "hospitals": accuracies,
            "mean": {key: round(baselines.mean(model, "accuracy"), 4) for key, model in models.items()},
            "baselines": baselines.model_dump(mode="json"),
            "seconds": round(seconds, 2),
            "rounds": self.rounds,
            "secure": self.secure,
            "strategy": self.strategy,
            "processes": self.processes,
        }

    def _show_comparison(self, baselines: Baselines, seconds: float, as_json: bool) -> None:
        from murmur.commands.model.evaluate import print_section
        from murmur.web.paper.comparison import baselines_section

        masking = "secure aggregation" if self.secure else "no masking"
        title = f"Each hospital alone, all data pooled, and federated: {self.strategy}, {self.rounds} rounds, {masking}"
        with redirect_stdout(sys.stderr if as_json else sys.stdout):
            section = baselines_section(baselines, "accuracy", matrix=False)
            print_section(replace(section, title=title))
            out.print(f"{seconds:.0f} s", style="dim")
        if as_json:
            print_json(self._json_report(baselines, seconds))


def example_folder() -> Path:
    """Return the folder of the hospitals' example: next to the package in a clone, inside it when installed."""
    package = Path(__file__).resolve().parents[1]
    for root in (package.parent, package):
        if (root / "examples" / "hospitals" / "task.py").exists():
            return root / "examples" / "hospitals"
    raise OperatorError(f"the demo's data is missing from {package}: install Murmur again")


def _ignore_interrupts() -> None:
    # Ctrl-C in a terminal reaches every child, but the demo ends them itself
    signal.signal(signal.SIGINT, signal.SIG_IGN)


def _write_first_model(example: Path, seed: int, path: Path) -> Path:
    from murmur.clients.engine.state import initial_model
    from murmur.clients.task import load_task

    options = {"data": str(example / "data" / f"processed.{HOSPITALS[0]}.data")}
    initial_model(load_task(f"{example / 'task.py'}:Heart", options), seed, path)
    return path


@cache
def _load_federation(example: Path, seed: int) -> Federation:
    import torch

    from murmur.simulation import find_federation

    torch.set_num_threads(1)
    return find_federation(str(example), options={"seed": seed})[0]


def _train_baselines(example: Path, recipe: Recipe) -> Any:
    from murmur.simulation.baselines import train_baselines

    return train_baselines(_load_federation(example, recipe.seed), recipe)


def _predict(example: Path, recipe: Recipe, model: Path) -> Any:
    from murmur.simulation.baselines import predict_at_clients

    return predict_at_clients(_load_federation(example, recipe.seed), recipe, model)
