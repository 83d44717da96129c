"""`murmur demo`: a coordinator and four hospitals on this machine, each a process with its own folder and data.

The only differences to production are safe on loopback: plain HTTP, to avoid a browser warning, and automatic approval
of the hospitals' keys after comparing fingerprints.
"""

import shutil
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.console import Console

from murmur.commands.output import FAILED, err, exit_on_error, fail, out, plain, print_json, shell_command
from murmur.protocol.errors import OperatorError
from murmur.protocol.system.locks import try_lock

if TYPE_CHECKING:
    from murmur.commands.local.federation import LocalFederation
    from murmur.protocol.evaluation.comparison import Baselines
    from murmur.protocol.evaluation.predictions import Predictions
    from murmur.protocol.recipe import Recipe
    from murmur.protocol.views import VersionView
    from murmur.study_results import RegressionResult

HOSPITALS = ("cleveland", "hungarian", "switzerland", "va")
MARKER_FILE = ".murmur-demo"  # marks a folder in which the next demo may delete the `OUTPUTS`
OUTPUTS = (*HOSPITALS, "coordinator", "logs", "first.safetensors", "model.safetensors", "regression.csv", "forest.svg")
TASK_NAME = "heart"
STUDY_NAME = "heart-disease"
FORMULA = "ill ~ age + sex + rate + angina + st"  # columns that all hospitals measured
# The example's model without its hidden layer is a logistic regression, for which one epoch in a round is enough.
MODEL_OPTIONS = {"hidden": 0}
EPOCHS = 1
# The changes to the example's recipe, which has FedProx with equal weights.
STRATEGIES: dict[str, dict[str, Any]] = {
    "auto": {"strategy": {"name": "auto"}},
    "fedprox": {},
    "fedavg": {"strategy__name": "fedavg", "strategy__mu": 0.0},
}


def demo(
    rounds: Annotated[int, typer.Option(min=1, max=1000, help="rounds of training")] = 25,
    strategy: Annotated[str, typer.Option(help="auto, fedprox or fedavg")] = "auto",
    processes: Annotated[int, typer.Option(min=1, max=16, help="training processes per hospital")] = 1,
    plain: Annotated[bool, typer.Option("--plain", help="turn off secure aggregation")] = False,
    seed: Annotated[int, typer.Option(help="seed of the model and of the split into training and test rows")] = 0,
    study: Annotated[bool, typer.Option(help="also fit a regression with odds ratios")] = True,
    exit_: Annotated[bool, typer.Option("--exit", help="exit after the run")] = False,
    json_: Annotated[bool, typer.Option("--json", help="print one JSON object as the last line")] = False,
    folder: Annotated[
        Path, typer.Option("--dir", help="folder to create; an earlier demo's folder is replaced")
    ] = Path("murmur-demo"),
) -> None:
    """See four hospitals train one model on this machine, with a dashboard."""
    if strategy not in STRATEGIES:
        raise typer.BadParameter("auto, fedprox or fedavg", param_hint="--strategy")

    with exit_on_error():
        demonstration = Demo(
            folder=folder,
            rounds=rounds,
            strategy=strategy,
            processes=processes,
            secure=not plain,
            seed=seed,
            with_study=study,
            screen=err if json_ else out,
        )
        demonstration.run(stay=not exit_, as_json=json_)


@dataclass(frozen=True, kw_only=True)
class Demo:
    """One demonstration. The attributes are the options of `murmur demo`, and the screen for its story."""

    folder: Path
    rounds: int
    strategy: str
    processes: int
    secure: bool
    seed: int
    with_study: bool
    screen: Console

    def run(self, *, stay: bool, as_json: bool) -> None:
        """Start the federation, train the model, compare it with training alone, and fit the study's regression.

        Args:
            stay: Keep the dashboard up afterwards, until Ctrl-C.
            as_json: Also print the result as JSON.
        """
        from murmur.commands.local.demo_report import accuracies_as_json, show_accuracies, show_odds_ratios
        from murmur.commands.local.federation import local_federation

        started = time.monotonic()
        self._create_folder()
        visible = "only sums of their masked updates" if self.secure else "their updates without masks"
        self._say("Four hospitals have 920 patients with suspected heart disease, and each keeps")
        self._say("its table. Here, each is a separate process with its own folder and keys.")
        self._say(f"The coordinator sees {visible}.")

        folder = self.folder.resolve()
        with local_federation(folder, {name: folder / name for name in HOSPITALS}) as federation:
            self._start_hospitals(federation)
            self._say("\nWatch the dashboard (the link signs in once):")
            self._say(f"[bold]{plain(federation.link())}[/]")

            self._say(f"\n[bold]Who is ill?[/] Training a logistic regression in {self.rounds} rounds.")
            run_id, baselines = self._train(federation)
            show_accuracies(baselines, self.screen)

            if self.with_study:
                self._say("\n[bold]What goes with the disease?[/] A study, computed from masked sums.")
                show_odds_ratios(self._fit_regression(federation), self.screen)

            seconds = time.monotonic() - started
            if as_json:
                print_json(accuracies_as_json(baselines) | self._settings_as_json(seconds))
            self._say(f"\nThat took {seconds:.0f} s.", end=" ")
            self._show_next_steps(federation, run_id, stay=stay)
            if stay:
                federation.serve_until_interrupted()

    def _say(self, text: str, end: str = "\n") -> None:
        self.screen.print(text, end=end, soft_wrap=True, highlight=False)

    def _create_folder(self) -> None:
        """Create the demo's folder. It replaces the files of an earlier demo, but never other files."""
        folder = self.folder.resolve()
        folder.mkdir(parents=True, exist_ok=True)
        if any(folder.iterdir()) and not (folder / MARKER_FILE).exists():
            raise OperatorError(f"{folder} is not empty and not from a demo: choose another folder with --dir")
        if _is_served(folder / "coordinator"):
            raise OperatorError(f"a coordinator is running in {folder}: end it, or choose another folder with --dir")

        for path in (folder / name for name in OUTPUTS):
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink(missing_ok=True)
        (folder / MARKER_FILE).touch()

    def _start_hospitals(self, federation: LocalFederation) -> None:
        """Give each hospital a folder with its data, enroll it and start its agent."""
        from murmur.clients.settings import SitePolicy, TaskEntry
        from murmur.commands.local.federation import admit
        from murmur.protocol.studies import STUDY

        example = example_folder()
        for name in HOSPITALS:
            folder = self.folder.resolve() / name
            folder.mkdir()
            shutil.copy(example / "data" / f"processed.{name}.data", folder / "patients.csv")
            options = {"data": str(folder / "patients.csv"), "seed": self.seed} | MODEL_OPTIONS
            tasks = {TASK_NAME: TaskEntry(reference=f"{example / 'task.py'}:Heart", options=options)}
            if self.with_study:
                shutil.copy(example / "data" / "study.toml", folder)
                shutil.copy(example / "data" / "map.toml", folder)
                tasks[STUDY_NAME] = TaskEntry(reference=f"{STUDY}{folder / 'map.toml'}")

            policy = SitePolicy(require_secure=self.secure)
            admit(federation.client, folder, name=name, tasks=tasks, processes=self.processes, policy=policy)
            federation.start_agent(name)

    def _train(self, federation: LocalFederation) -> tuple[str, Baselines]:
        """Train the federated model, and return its run and its comparison with training alone and on all rows.

        The comparison needs all four tables in one place, which only a demonstration has.
        """
        from murmur.engine.model.files import initial_model
        from murmur.protocol.evaluation.comparison import FEDERATED, Baselines
        from murmur.simulation import find_federation
        from murmur.simulation.baselines import predict_at_clients, train_baselines

        recipe = self._load_recipe()
        hospitals, _ = find_federation(str(example_folder()), options={"seed": self.seed} | MODEL_OPTIONS)
        first_model = self.folder / "first.safetensors"
        final_model = self.folder / "model.safetensors"

        with self.screen.status("Starting the hospitals"):
            initial_model(hospitals.task(HOSPITALS[0]), recipe.seed, first_model)
            federation.wait_for_sites(with_studies=self.with_study)
        run_id = federation.client.start_run(recipe, first_model)

        # The predictions are by model and hospital. The metrics are those of each hospital's own model at each one.
        with self.screen.status("Training"):
            predictions, cross_site_metrics, notes = train_baselines(hospitals, recipe)
        self._follow(federation, run_id)

        final_version = federation.client.versions(run_id)[0]
        federation.client.pull(final_version.sha256, final_model)
        predictions[FEDERATED] = predict_at_clients(hospitals, recipe, final_model)
        baselines = Baselines.of(predictions, cross_site_metrics, notes)
        federation.add_baselines(run_id, baselines.main_values())
        self._keep_comparisons(predictions, final_version)
        return run_id, baselines

    def _keep_comparisons(self, predictions: Mapping[str, Mapping[str, Predictions]], version: VersionView) -> None:
        """Give each hospital its own comparison for its page. `predictions` are by model and hospital."""
        from murmur.clients.settings import load_settings
        from murmur.clients.site.comparisons import keep_comparison
        from murmur.protocol.evaluation.comparison import ALONE, FEDERATED, SiteComparison

        for name in HOSPITALS:
            comparison = SiteComparison.of(
                {model: predictions[model][name] for model in (ALONE, FEDERATED)},
                task=TASK_NAME,
                model=f"{version.run}@{version.n}",
                sha256=version.sha256,
                created_at=version.created_at,
                rounds=self.rounds,
                fine_tune=0,
                other_start=False,
            )
            keep_comparison(load_settings(self.folder / name), comparison)

    def _load_recipe(self) -> Recipe:
        from murmur.protocol.recipe import load_recipe

        changes: dict[str, Any] = {
            "rounds": self.rounds,
            "seed": self.seed,
            "secure__on": self.secure,
            "train__epochs": EPOCHS,
        }
        return load_recipe(example_folder() / "recipe.toml", **changes, **STRATEGIES[self.strategy])

    def _fit_regression(self, federation: LocalFederation) -> RegressionResult:
        """Publish the example's study, fit a regression, and save its table and forest plot."""
        from murmur.studies import plan
        from murmur.study_results import RegressionResult
        from murmur.tables.study import load_study

        dictionary = load_study(example_folder() / "data" / "study.toml")
        study = federation.client.publish_study(dictionary.name, dictionary.values)
        run_id = study.start(plan.regression(dictionary, FORMULA, site_effects=True))
        self._follow(federation, run_id)

        fit = study.result(run_id)
        assert isinstance(fit, RegressionResult)
        fit.to_csv(self.folder / "regression.csv")
        fit.plot(self.folder / "forest.svg")
        return fit

    def _follow(self, federation: LocalFederation, run_id: str) -> None:
        """Show a run's round until it ends. Exit with an error if it does not finish, or if a process dies."""
        with self.screen.status("Round 1") as status:
            for event in federation.client.watch(run_id):
                federation.require_alive()
                if round_n := event.data.get("round"):
                    status.update(f"Round {round_n}")

        run = federation.client.run(run_id, rounds=0).run
        if run.state != "finished":
            fail(f"the run is {run.state}: {run.reason}; the logs are in {federation.logs}", FAILED)

    def _show_next_steps(self, federation: LocalFederation, run_id: str, *, stay: bool) -> None:
        """Print the way to the dashboard, and three commands that work now. Without `stay`, the agents are gone."""
        data = self.folder / "coordinator"
        if stay:
            self._say("The dashboard stays up until you press Ctrl-C:")
            self._say(f"[bold]{plain(federation.link(f'/runs/{run_id}'))}[/]")
        else:
            self._say("To open the dashboard again:")
            self._say(f"  {_command('coordinator', 'serve', '--data', data)}")

        example = _shortest(example_folder())
        compare = _command("client", "compare", self.folder / "model.safetensors", "--dir", self.folder / "va")
        steps = {"Ask whether joining paid off for one hospital": compare}
        if stay and self.with_study:
            steps["Describe the patients"] = _command("study", "stats", STUDY_NAME, "--data", data)
        else:
            steps["Simulate a neural network"] = _command("simulate", example, "--baselines")
        steps["Train your own PyTorch script; docs/scripts.md shows how"] = _command("up", "train.py", "--sites", "4")

        self._say("\n[bold]Try next[/], in another terminal:" if stay else "\n[bold]Try next:[/]")
        for purpose, command in steps.items():
            self._say(f"  [dim]# {purpose}[/]\n  {command}")

    def _settings_as_json(self, seconds: float) -> dict[str, Any]:
        return {
            "seconds": round(seconds, 2),
            "rounds": self.rounds,
            "secure": self.secure,
            "strategy": self.strategy,
            "processes": self.processes,
        }


def example_folder() -> Path:
    """Return the folder of the hospitals' example: next to the package in a clone, inside it when installed."""
    package = Path(__file__).resolve().parents[2]
    for root in (package.parent, package):
        if (root / "examples" / "hospitals" / "task.py").exists():
            return root / "examples" / "hospitals"
    raise OperatorError(f"the demo's data is missing from {package}: install Murmur again")


def _is_served(data: Path) -> bool:
    """Return whether a coordinator is running in this data folder."""
    from murmur.coordinator.data_folder import LOCK

    if not (data / LOCK).exists():
        return False
    with (data / LOCK).open("a") as lock:
        return not try_lock(lock.fileno())


def _command(*words: object) -> str:
    """Return a command of Murmur that works in the user's shell. After `make demo`, `murmur` is not on the PATH."""
    script = Path(sys.executable).with_name("murmur")
    needs_path = script.exists() and shutil.which("murmur") != str(script)
    if not needs_path:
        return shell_command("murmur", *words)
    return shell_command(_shortest(script), *words)


def _shortest(path: Path) -> Path:
    return path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path
