"""`murmur up --baselines`: compares the run's model with training at each site alone, and on all the data."""

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from murmur.clients.settings import TaskEntry, load_settings
from murmur.commands.local.baseline_bars import bars_of_sites
from murmur.commands.output import out, plain
from murmur.engine.model.files import initial_model
from murmur.engine.task.check_result import Report
from murmur.engine.task.kind import is_script
from murmur.engine.task.local_state import LocalState
from murmur.engine.task.task import load_task
from murmur.protocol.evaluation.baseline_values import BaselineValues
from murmur.protocol.evaluation.comparison import FEDERATED, Baselines
from murmur.protocol.recipe import Recipe
from murmur.protocol.task_references import names_script
from murmur.protocol.views import RunView
from murmur.simulation.algorithms import load_included_algorithm
from murmur.simulation.baselines import Weights, predict_at_clients, predictions, train_baselines
from murmur.simulation.federation import Federation
from murmur.simulation.script_baselines import ScriptBaselines

ANNOUNCEMENT = "\nFor comparison, training at each site alone, and on all the data in one place."


def prepare_baselines(shares: Mapping[str, TaskEntry], recipe: Recipe) -> ScriptSites | SiteBaselines:
    """Return the comparison for a script or a task. Raises OperatorError if its models can't be compared."""
    is_of_script = names_script(next(iter(shares.values())).reference)
    return ScriptSites(shares, recipe) if is_of_script else SiteBaselines(shares, recipe)


class ScriptSites:
    """The sites of `murmur up` with a script."""

    def __init__(self, shares: Mapping[str, TaskEntry], recipe: Recipe) -> None:
        """Raises OperatorError if the script doesn't measure the shared model."""
        tasks = {name: load_task(task.reference, task.options, recipe.code_options) for name, task in shares.items()}
        self._baselines = ScriptBaselines({name: task for name, task in tasks.items() if is_script(task)})

    def show(self, run: RunView, model: Path, folder: Path) -> BaselineValues:
        """Do the same as `SiteBaselines.show`."""
        out.print(ANNOUNCEMENT)
        values = self._baselines.compare(run.recipe.with_whole_epochs(min(run.round, run.recipe.rounds)), run.latest)
        out.print(bars_of_sites(values, len(values.by_site)))
        return values


class SiteBaselines:
    """The sites of `murmur up` as simulated clients, with the same shares of the data."""

    def __init__(self, shares: Mapping[str, TaskEntry], recipe: Recipe) -> None:
        """Try the comparison with the first model, so that it fails before the run instead of after it.

        Raises:
            OperatorError: The task's models can't be compared, for example because it has no test data.
        """
        self._seed = recipe.seed  # that of the first model; the coordinator may give the run another one
        create = partial(load_task, shared=recipe.code_options)
        federation = Federation({name: partial(create, task.reference, task.options) for name, task in shares.items()})
        federation.findings = Report()  # `up` and the sites report them
        if recipe.strategy.custom:
            federation = federation.with_algorithm(load_included_algorithm(recipe.strategy)[1])
        self._federation = federation

        with TemporaryDirectory(prefix="murmur-") as folder:
            first_model = Path(folder, "model.safetensors")
            initial_model(federation.task(federation.ids[0]), recipe.seed, first_model)
            self._testing_sites = [*predict_at_clients(federation, recipe, first_model)]

    def show(self, run: RunView, model: Path, folder: Path) -> BaselineValues:
        """Train the other models as long as the finished run has, print the bars, and return their values.

        `folder` has the folders of the sites.
        """
        out.print(ANNOUNCEMENT)
        rounds = min(run.round, run.recipe.rounds)
        recipe = run.recipe.with_whole_epochs(rounds).model_copy(update={"seed": self._seed})
        by_model, matrix, notes = train_baselines(self._federation, recipe)

        by_model[FEDERATED] = {}
        for site in self._testing_sites:
            local_parts = LocalState(load_settings(folder / site).workdir / "own").before(run.id, run.version + 1)
            task = self._federation.task(site)
            [predicted] = predictions(task, recipe, [Weights(model, local_parts)], site, findings=Report())
            by_model[FEDERATED][site] = predicted

        baselines = Baselines.of(by_model, matrix, notes)
        values = baselines.main_values()
        out.print(bars_of_sites(values, len(baselines.matrix)))
        for note in baselines.notes:
            out.print(plain(note), soft_wrap=True)
        return values
