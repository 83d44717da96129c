"""Finds out which settings a task, a script or a Flower app brings to a run."""

import logging
from collections.abc import Callable

from murmur.protocol.recipe import Recipe
from murmur.protocol.recipes.choices import Choices
from murmur.protocol.recipes.inputs import InputKind
from murmur.protocol.recipes.profile import OwnOptimizer, TaskProfile
from murmur.protocol.recipes.resolve import resolve

from ..compute.devices import default_device
from ..compute.randomness import seeded
from ..compute.undo import untraced
from ..data.loaders import LoaderSettings, loader_settings
from ..data.sources import read
from ..task.kind import input_kind_of, is_script, kind_of
from ..task.script_members import optimizer_of
from ..task.task import Task, member, task_imports
from ..training.task_settings import own_loader, own_optimizer, try_optimizer
from .extra_calls import StateBeforeReading
from .metric_names import metric_names

log = logging.getLogger(__name__)


def profile_of(
    task: Task, choices: Choices, read_loader: Callable[[], LoaderSettings | None] | None = None
) -> TaskProfile:
    """Return what a task brings. If its data is not on this machine, its metrics and its loader stay unknown.

    Args:
        choices: The user's choices. A ServerApp gets their rounds and seed, and chosen metrics save a trial.
        read_loader: Returns the settings of the task's DataLoader, for a caller that has read the data already.

    Raises:
        OperatorError: A script or a ServerApp fails, or Murmur's loop can't use the task's optimizer.
    """
    kind = input_kind_of(task)
    if kind is InputKind.BUILT_IN and not optimizer_of(task) and (defaults := member(task, "recipe_defaults")()):
        return TaskProfile.of_built_in(defaults)

    profile = TaskProfile(kind=kind, is_loaded=True, has_read_data=True)
    if is_script(task):
        use, model_code = task.describe_use()
        profile = profile.model_copy(update={"loop": task.loop(), "use": use, "model_code": model_code})
    elif kind is InputKind.FLOWER:
        app = member(task, "app_run")(choices.decided.get("rounds"), choices.value("seed"))
        profile = profile.model_copy(update={"app": app, "messages": app.messages})
    elif kind_of(task).has_module:
        profile = profile.model_copy(update={"optimizer": optimizer_profile(task)})
        profile = _with_loader(profile, task, read_loader or (lambda: _read_loader(task)))

    if "metrics" in choices.decided:
        return profile
    return profile.model_copy(update={"metrics": metric_names(task)})


def recipe_at_site(recipe: Recipe, task: Task, loader: LoaderSettings | None = None) -> Recipe:
    """Return the recipe with the [train] that a run of this task would have, for a check or a comparison at a site."""
    choices = Choices.of(recipe)
    profile = profile_of(task, choices.with_chosen({"metrics": recipe.metrics}), lambda: loader)
    return recipe.model_copy(update={"train": resolve(choices, profile).recipe.train})


def optimizer_profile(task: Task) -> OwnOptimizer | None:
    """Return the task's own optimizer, if it has one."""
    if not optimizer_of(task):
        return None
    with untraced(StateBeforeReading(task)):
        created = try_optimizer(task)
        return own_optimizer(created) if created else OwnOptimizer()


def _with_loader(profile: TaskProfile, task: Task, read_loader: Callable[[], LoaderSettings | None]) -> TaskProfile:
    try:
        loader = read_loader()
    except Exception as error:  # a round that needs this data reports the error
        log.debug("the task's data was not read", extra={"why": type(error).__name__})
        return profile.model_copy(update={"has_read_data": False})

    if loader is None or not loader.is_loader:
        return profile
    return profile.model_copy(update={"loader": own_loader(loader, task)})


def _read_loader(task: Task) -> LoaderSettings | None:
    with task_imports(task), seeded(seed=0, device=default_device()), untraced(StateBeforeReading(task)):
        return loader_settings(read(task, "train"))
