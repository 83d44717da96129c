"""`murmur up --baselines`: compares the run's model with training at each site alone, and on all the data."""

from collections.abc import Mapping
from contextlib import closing
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from murmur.clients.settings import TaskEntry, load_settings
from murmur.commands.local.baseline_bars import bars, baseline_bars
from murmur.commands.output import out, plain
from murmur.engine.model.files import initial_model
from murmur.engine.task.check_result import Report
from murmur.engine.task.kind import is_script
from murmur.engine.task.local_state import LocalState
from murmur.engine.task.task import load_task
from murmur.protocol.errors import OperatorError
from murmur.protocol.evaluation.baseline_values import BaselineValues
from murmur.protocol.evaluation.comparison import FEDERATED, Baselines
from murmur.protocol.metrics import lower_is_better
from murmur.protocol.open_metrics import LOCAL_PREFIX
from murmur.protocol.recipe import Recipe
from murmur.protocol.task_references import names_script
from murmur.protocol.views import RunView
from murmur.simulation import simulate
from murmur.simulation.algorithms import load_included_algorithm
from murmur.simulation.baselines import Weights, predict_at_clients, predictions, train_baselines
from murmur.simulation.federation import Federation

ANNOUNCEMENT = "\nFor comparison, training at each site alone, and on all the data in one place."


def prepare_baselines(
    shares: Mapping[str, TaskEntry], whole: TaskEntry, recipe: Recipe
) -> ScriptBaselines | SiteBaselines:
    """Return the comparison for a script or a task. Raises OperatorError if its models can't be compared."""
    return ScriptBaselines(shares, whole) if names_script(whole.reference) else SiteBaselines(shares, recipe)


class ScriptBaselines:
    """The sites of `murmur up` with a script. Each measures all test data, so their own metrics can be compared."""

    def __init__(self, shares: Mapping[str, TaskEntry], whole: TaskEntry) -> None:
        """Raises OperatorError if the script doesn't measure the shared model."""
        self._shares = shares
        self._everyone = f"all {len(shares)}"
        self._whole = whole

        script = load_task(whole.reference, whole.options)
        assert is_script(script), "the caller has looked at its reference"
        with closing(script):
            self._metrics = [name for name in script.metric_names() if not name.startswith(LOCAL_PREFIX)]
            remedy = script.loop().how_to_measure
        if not self._metrics:
            raise OperatorError(f"--baselines compares the script's metrics: {remedy}")

    def show(self, run: RunView, model: Path, folder: Path) -> BaselineValues:
        """Do the same as `SiteBaselines.show`."""
        out.print(ANNOUNCEMENT)
        measured = [name for name in self._metrics if name in run.latest]
        if not measured:
            raise OperatorError(f"--baselines compares the script's metrics: add {self._metrics[0]} to the recipe's")
        metric = next((name for name in measured if "acc" in name), measured[0])

        by_site = {site: self._train(entry, run)[metric] for site, entry in self._shares.items()}
        pooled = self._train(self._whole, run)[metric]
        federated = run.latest[metric]

        federated_title = f"{self._everyone}, with Murmur"
        by_title = {f"{site} alone": value for site, value in by_site.items()}
        by_title[federated_title] = federated
        by_title[f"{self._everyone}, in one place"] = pooled
        out.print(bars(by_title, metric, federated_title, _columns(metric)))
        return BaselineValues(metric=metric, by_site=by_site, federated=federated, pooled=pooled)

    def _train(self, entry: TaskEntry, run: RunView) -> Mapping[str, float]:
        rounds = run.recipe.with_whole_epochs(min(run.round, run.recipe.rounds)).rounds
        script = load_task(entry.reference, entry.options)
        assert is_script(script), "the caller has looked at its reference"
        script.rehearse()  # the files that the sites have saved must keep the run's model
        return simulate(
            {"alone": script}, rounds=rounds, train={"epochs": run.recipe.train.epochs}, progress=False
        ).final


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
        out.print(baseline_bars(values, {}, f"all {len(baselines.matrix)}", _columns(values.metric)))
        for note in baselines.notes:
            out.print(plain(note), soft_wrap=True)
        return values


def _columns(metric: str) -> tuple[str, str]:
    direction = " (lower is better)" if lower_is_better(metric) else ""
    return "Trained on the data of", f"{metric} on the sites' test data{direction}"
