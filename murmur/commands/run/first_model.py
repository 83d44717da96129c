"""The first model of a run that a command starts."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from murmur.commands.output import USAGE, err, fail, plain
from murmur.engine.model.initial_weights import as_model_file
from murmur.engine.task.kind import ScriptTask, is_script
from murmur.protocol.recipe import Recipe, parse_recipe
from murmur.protocol.recipes.built_in import Completed
from murmur.protocol.recipes.flower import Adoption, adopt, chosen_values


class FirstModel(NamedTuple):
    """What a run starts with.

    Attributes:
        file: The model's file, which may be temporary; None if a site creates the model.
        recipe: The run's recipe, with the task's defaults.
        is_random: Whether the model is known to have only random weights.
    """

    file: Path | None
    recipe: Recipe
    is_random: bool = False


@contextmanager
def first_model(task: str, options: dict[str, Any], recipe: Recipe, init: Path | None) -> Generator[Path]:
    """Yield the initial model's file: `init`, or a new model of the task with the recipe's seed."""
    with prepare_first_model(task, options, recipe, init, count_sites=None) as prepared:
        assert prepared.file
        yield prepared.file


@contextmanager
def prepare_first_model(
    task: str,
    options: dict[str, Any],
    recipe: Recipe,
    init: Path | None,
    *,
    count_sites: Callable[[], int] | None = lambda: 0,
) -> Generator[FirstModel]:
    """Yield a run's initial model as a file, and its recipe with the task's defaults.

    The command exits if there is neither a task nor `init`.

    Args:
        task: The task's reference; empty to use `init` without loading a task.
        options: The task's options.
        recipe: The run's recipe. A Flower app, a script or a task with its own optimizer adds settings to it.
        init: A file with the first weights; None for a new model of the task, with the recipe's seed.
        count_sites: A function that returns the number of sites with the task, of which a Flower app may draw a share.
            With None, such an app adds no settings.
    """
    if not task and not init:
        fail("name the first model: --task file.py:Class, or --init model.safetensors", USAGE)

    if init is not None and not task:
        with tempfile.TemporaryDirectory() as folder:
            yield FirstModel(as_model_file(init, Path(folder) / "model.safetensors"), recipe)
        return

    from murmur.engine.model.files import initial_model
    from murmur.engine.model.first_model import is_random
    from murmur.engine.model.layer_modes import log_mode_warnings
    from murmur.engine.task.check_result import Report, log_finding
    from murmur.engine.task.task import load_task, optional
    from murmur.engine.training.task_settings import complete_recipe

    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "model.safetensors"
        loaded_task = load_task(task, options, recipe.task_options)
        if count_sites and (app_run := optional(loaded_task, "app_run")):
            chosen = chosen_values(recipe)
            app = app_run(chosen.get("rounds"), recipe.seed)
            adoption = adopt(app, chosen, clients=count_sites(), masked=recipe.secure.on)
            print_adoption(adoption)
            recipe = adoption.complete(recipe)

        if init is None:
            initial_model(loaded_task, recipe.seed, path, look=lambda module: log_mode_warnings(loaded_task, module))
        else:
            as_model_file(init, path, loaded_task)
        # Only a masked run may need another first model.
        has_random_weights = init is None and recipe.secure.on and is_random(loaded_task, recipe.seed, path)

        if is_script(loaded_task):
            with closing(loaded_task):
                recipe = _fitted_to_script(recipe, loaded_task)
        elif not recipe.train.overrides:  # otherwise that has been done
            recipe, _ = complete_recipe(recipe, loaded_task, Report(log_finding))
        yield FirstModel(path, recipe, has_random_weights)


def print_adoption(adoption: Adoption) -> None:
    """Print what a run takes from a Flower app. It goes to standard error, so that --json stays valid."""
    for line in adoption.lines:
        err.print(plain(line), soft_wrap=True)
    for difference in adoption.differences:
        err.print(f"[yellow]warning[/]: {plain(difference)}", soft_wrap=True)


def print_defaults(completed: Completed) -> None:
    """Print to standard error what a run takes from a built-in task, or why it doesn't."""
    if completed.note:
        err.print(plain(completed.note), soft_wrap=True)


def _fitted_to_script(recipe: Recipe, script: ScriptTask) -> Recipe:
    """Return the recipe with the script's epochs and metrics, unless it sets them itself."""
    settings = recipe.model_dump(exclude_unset=True)
    train_settings = settings.setdefault("train", {})
    rounds, train_settings["epochs"] = script.fit_run(settings.get("rounds"), train_settings.get("epochs"))
    if rounds is not None:
        settings["rounds"] = rounds
    if "metrics" not in settings:
        settings["metrics"] = script.metric_names()
    return parse_recipe(settings)
