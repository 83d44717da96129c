"""Whether joining paid off for one site: the federated model against one trained alone, on the site's test data."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from contextlib import closing
from datetime import UTC, datetime
from hashlib import file_digest
from pathlib import Path
from tempfile import TemporaryDirectory

from murmur.aggregation.algorithm.installed import installed, load
from murmur.aggregation.control_variates import first_version
from murmur.clients.engine.model.tensor_roles import local_of
from murmur.clients.engine.state import initial_model
from murmur.clients.initial_weights import as_model_file
from murmur.clients.local_state import LocalState
from murmur.clients.settings import Settings
from murmur.clients.site.comparisons import keep_comparison
from murmur.clients.site.record import FILE, Record
from murmur.clients.task import load_task
from murmur.protocol.errors import BadUpdate, OperatorError
from murmur.protocol.evaluation.comparison import ALONE, FEDERATED, TUNED, SiteComparison
from murmur.protocol.messages import Assignment, Kind
from murmur.protocol.recipe import Recipe, parse_recipe
from murmur.protocol.recipe_sections import Strategy
from murmur.protocol.tensors import read_layout
from murmur.simulation.baselines import Weights, predictions, refuse_personal_weights, train_alone


def compare_at_site(
    settings: Settings,
    model: Path,
    name: str,
    *,
    recipe: Recipe | None = None,
    init: Path | None = None,
    fine_tune: int = 1,
    save: Path | None = None,
    on_step: Callable[[str], object] = lambda _: None,
) -> SiteComparison:
    """Train alone, fine-tune the model, and measure all three; keeps the result for the site's page. Sends nothing.

    model, name: the federated model's file, and what to call it. recipe: of its run; by default from the site's record.
    init: the run's first model, if that was not the task's own. fine_tune: in rounds. save: file for the fine-tuned
    model. on_step: called with what is done next. Raises OperatorError if the models can't be compared.
    """
    sha256 = _sha256(model)
    first, last = _assignments(settings, sha256)
    if first and last:
        values = first.model_dump(include={"task", "task_options", "seed", "train"})
        recipe = recipe or parse_recipe(values | {"name": first.task, "rounds": last.round - 1})
    if recipe is None:
        raise OperatorError(f"this site's record does not show how {name} was trained: give its recipe with --recipe")
    if recipe.task not in settings.tasks or not recipe.rounds:
        raise OperatorError(f"the recipe needs at least one round of a task of this site: {', '.join(settings.tasks)}")
    if save and (save.is_dir() or not save.parent.is_dir()):
        raise OperatorError(f"can't save the fine-tuned model as {save}: name a file in an existing folder")
    if last and last.custom:
        refuse_personal_weights(load(installed(settings.algorithms)[last.custom.name], last.custom))
    entry = settings.tasks[recipe.task]
    me = settings.name
    task = load_task(entry.reference, entry.options, recipe.task_options)
    own = LocalState(settings.workdir / "own").before(last.run, last.round) if last and local_of(task) else None
    if local_of(task) and own is None:
        raise OperatorError(f"this site no longer has its local parts of {name}: compare the run's last version")
    with TemporaryDirectory(prefix="murmur-") as folder:
        place = Path(folder)
        try:
            read_layout(model)
        except BadUpdate:  # from another program
            model = as_model_file(model, place / FEDERATED, task)
        (federated,) = predictions(task, recipe, [Weights(model, own)])
        on_step("training alone")
        alone = train_alone(task, me, recipe, place / ALONE, init)
        on_step("fine-tuning")
        tuned = train_alone(task, me, recipe.model_copy(update={"rounds": fine_tune}), place / TUNED, model, own)
        models = dict(zip((ALONE, TUNED), predictions(task, recipe, [alone, tuned]), strict=True))
        start = place / "start"
        strategy = Strategy(name="scaffold") if first and first.algorithm == "scaffold" else Strategy()
        first_version(start, initial_model(task, recipe.seed, start), strategy, start)
        comparison = SiteComparison.of(
            {ALONE: models[ALONE], FEDERATED: federated, TUNED: models[TUNED]},
            task=recipe.task,
            model=name,
            sha256=sha256,
            created_at=datetime.now(UTC),
            rounds=recipe.rounds,
            fine_tune=fine_tune,
            other_start=not init and not (first and first.model == _sha256(start)),
        )
        keep_comparison(settings, comparison)
        if save:
            shutil.copyfile(tuned.model, save)
        if save and own and tuned.own:
            shutil.copyfile(tuned.own, save.with_suffix(".own.safetensors"))
    return comparison


def _assignments(settings: Settings, sha256: str) -> tuple[Assignment | None, Assignment | None]:
    """Of the run that made this model: the site's first training, and its assignment with the model."""
    with closing(Record(settings.directory / FILE)) as record:
        asked = [one.about for one in record.assignments()]
    trainings = {one.run: one for one in reversed(asked) if one.kind is Kind.TRAIN}
    last = next((one for one in asked if one.model == sha256 and one.round > 1 and one.run in trainings), None)
    return (trainings[last.run] if last else None), last


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return file_digest(file, "sha256").hexdigest()
