"""Compares a script's federated model with training alone and on all data, by the script's own metrics."""

from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

from murmur.engine.task.check_result import Report
from murmur.engine.task.kind import ScriptTask
from murmur.protocol.errors import OperatorError
from murmur.protocol.evaluation.baseline_values import BaselineValues
from murmur.protocol.open_metrics import LOCAL_PREFIX
from murmur.protocol.recipe import Recipe

from .baselines import recipe_for_one_client, trained_alone
from .history import means


class ScriptBaselines:
    """The shares of one script. Each measures all test data, so their metrics can be compared."""

    def __init__(self, shares: Mapping[str, ScriptTask]) -> None:
        """Raises OperatorError if the script doesn't measure the shared model."""
        self._shares = shares
        self._whole = next(iter(shares.values())).for_baseline(is_whole=True)
        with closing(self._whole) as script:
            self._metrics = [name for name in script.metric_names() if not name.startswith(LOCAL_PREFIX)]
            if not self._metrics:
                raise OperatorError(f"--baselines compares the script's metrics: {script.loop().how_to_measure}")

    def compare(self, recipe: Recipe, federated: Mapping[str, float], init: Path | None = None) -> BaselineValues:
        """Train with a recipe of whole epochs. Compare the accuracy, or else the first of the `federated` metrics."""
        measured = [name for name in self._metrics if name in federated]
        if not measured:
            raise OperatorError(f"--baselines compares the script's metrics: add {self._metrics[0]} to the recipe's")
        metric = next((name for name in measured if "acc" in name), measured[0])

        solo_recipe = recipe_for_one_client(recipe).model_copy(update={"metrics": recipe.metrics})
        by_site = {site: _final(script, site, solo_recipe, init)[metric] for site, script in self._shares.items()}
        pooled = _final(self._whole, "pooled", solo_recipe, init)[metric]
        return BaselineValues(metric=metric, by_site=by_site, federated=federated[metric], pooled=pooled)


def _final(script: ScriptTask, client: str, recipe: Recipe, init: Path | None) -> Mapping[str, float]:
    with (
        TemporaryDirectory(prefix="murmur-") as folder,
        trained_alone(script, client, recipe, Path(folder), init, Report()) as simulation,
    ):
        return means(simulation.evaluate(len(simulation.finished_rounds) + 1))
