"""A run that repeats another: it has the settings that the user chose, and derives all others again."""

from collections.abc import Mapping, Sequence
from copy import deepcopy
from typing import Any

from ..messages import AnnouncedPolicy
from ..run_kinds import RunKind
from ..views import ClientView, RunView
from ..views.registry import LineageView
from .built_in import OF_OPTIMIZER
from .choices import DEFAULTS, SET_BY_MURMUR, flattened, nested, settings_of
from .flower_noise import chosen_dp_values
from .inputs import InputKind
from .provenance import Provenance, Source
from .recipe import Recipe, apply_changes, parse_recipe
from .resolve import Resolved
from .short_form import short_form
from .sites import has_code_of, sites_with_task
from .training import OVERRIDABLE, Train

_IDENTITY = ("name", "task", "task_sha256", "task_options", "args")


def cloned_recipe(original: RunView, changes: dict[str, Any]) -> Recipe:
    """Return a run's choices with its current description and tags, and with the changes of `Client.clone_run`."""
    values = _chosen_values(original) or _whole_recipe(original, changes)
    values |= original.model_dump(include={"description", "tags"})
    if original.recipe.secure.on:  # the coordinator chooses a new one
        values.pop("seed", None)
    if changes.keys() & {"dp__mode", "dp__noise_multiplier"}:  # among all other keys, these would not count as chosen
        values["dp"] = chosen_dp_values(original.recipe.dp)

    train = values.setdefault("train", {})
    sets_length = changes.keys() & {"rounds", "train__epochs", "train__steps"}
    if sets_length and train.pop("total_epochs", 0):  # auto no longer chooses the rounds
        values["rounds"] = original.recipe.with_whole_epochs(original.recipe.rounds).rounds
    if "train__total_epochs" in changes:  # the original's would limit the new ones
        values.pop("rounds", None)
        train |= {name: DEFAULTS[f"train.{name}"] for name in train.keys() & {"epochs", "steps"}}
    recipe = parse_recipe(apply_changes(values, changes), where=f"run {original.id}")

    chosen_defaults = [name for name in OVERRIDABLE if f"train__{name}" in changes and not recipe.train.sets(name)]
    if not chosen_defaults:
        return recipe
    named = recipe.train.model_fields_set | {"overrides"}
    train = Train.model_validate(recipe.train.overriding(chosen_defaults).model_dump(include=named))
    return recipe.model_copy(update={"train": train})


def values_to_repeat(original: RunView, kind: InputKind) -> dict[str, Any]:
    """Return the nested values that a user would have to choose, for example in a form, to repeat a run."""
    chosen = _chosen_values(original)
    is_written_out = chosen is None or "optimizer_options" in chosen.get("train", {})  # by an earlier release
    if chosen and not is_written_out:
        return chosen | original.model_dump(mode="json", include={"description", "tags"})

    recipe = original.recipe.without_timetable()
    settings = settings_of(recipe) | original.model_dump(mode="json", include={"description", "tags"})
    if kind is InputKind.BUILT_IN:
        open_keys = ("rounds", "metrics", "strategy.name", "train.", "secure.clip_value")
    elif kind is InputKind.FLOWER:
        open_keys = ("rounds", "metrics", "cohort.", "strategy.", "train.lr", "train.epochs", "train.batch_size")
    else:
        open_keys = ("rounds", "metrics", "strategy.name", "train.epochs")

    # A default is only named if the code's value would replace it otherwise, or if the user has chosen it.
    overrides = {f"train.{name}" for name in recipe.train.overrides}
    needed = {
        key: value
        for key, value in settings.items()
        if value != DEFAULTS.get(key) or key.startswith(open_keys) or key in overrides
    }
    sources = original.provenance.sources if original.provenance else {}
    if recipe.train.total_epochs and sources.get("rounds") is not Source.USER:  # auto chooses them again
        del needed["rounds"]
    for key in ("train.overrides", *SET_BY_MURMUR):
        needed.pop(key, None)
    if original.has_model:
        needed.pop("fallback", None)
    return nested(needed) | {"dp": chosen_dp_values(recipe.dp)}


def keeps_first_model(first: LineageView, clone: Recipe, clients: Sequence[ClientView]) -> bool:
    """Return whether a clone starts from its original's version 0, instead of a model that the sites build again.

    It keeps weights that the user has given, and a task's while its code and options are the same. A script's model
    may also depend on its arguments and on its data.
    """
    original = first.run
    sites = sites_with_task(clone, clients)
    can_build = any(AnnouncedPolicy.in_info(site.info).create_models for site in sites)
    if not first.comes_from_code or not can_build:
        return True
    if original.is_script:
        return False
    return original.recipe.task_options == clone.task_options and has_code_of(original, clone, sites)


def with_sources_of(original: RunView, clone: Resolved) -> Provenance:
    """Return a clone's provenance, in which each unchanged setting has the source that it has in the original."""
    earlier_values = settings_of(original.recipe)
    earlier_sources = original.provenance.sources if original.provenance else {}
    new_overrides = {f"train.{name}" for name in clone.recipe.train.overrides if not original.recipe.train.sets(name)}

    sources = dict(clone.provenance.sources)
    for key, value in settings_of(clone.recipe).items():
        is_changed = value != earlier_values[key] or key in new_overrides
        if is_changed or sources.get(key) is not Source.USER:
            continue
        if earlier_sources.get(key) in (Source.USER, Source.TASK):
            sources[key] = earlier_sources[key]
        elif original.provenance or value == DEFAULTS.get(key):
            del sources[key]
    return clone.provenance.model_copy(update={"sources": sources})


def _chosen_values(original: RunView) -> dict[str, Any] | None:
    """Return what the user has chosen for a run. None if that is unknown, or if the rest can't be derived again."""
    provenance = original.provenance
    is_real_training = original.recipe.run_kind is RunKind.TRAINING and not original.simulation
    if provenance is None or not is_real_training or provenance.profile.kind is InputKind.FLOWER:
        return None
    if provenance.request:
        return _with_strategy_of(original, deepcopy(provenance.request))

    settings: Mapping[str, Any] = flattened(original.recipe.without_timetable().model_dump(mode="json"))
    chosen_keys = {*_IDENTITY, *(key for key, source in provenance.sources.items() if source is Source.USER)}
    return _with_strategy_of(original, nested({key: value for key, value in settings.items() if key in chosen_keys}))


def _with_strategy_of(original: RunView, values: dict[str, Any]) -> dict[str, Any]:
    """Name the strategy that a run has got by default, which depends on the release and on the sites."""
    return values | {"strategy": {"name": original.recipe.strategy.name} | values.get("strategy", {})}


def _whole_recipe(original: RunView, changes: Mapping[str, Any]) -> dict[str, Any]:
    recipe = original.recipe
    values = short_form(recipe.without_timetable())
    if original.has_model:  # it has trained without
        values.pop("fallback", None)
    if changes.get("train__optimizer", recipe.train.optimizer) != recipe.train.optimizer:
        values["train"] = _without_own_optimizer(original)
    return values


def _without_own_optimizer(original: RunView) -> dict[str, Any]:
    """Return a run's [train] without the settings that came with its task's optimizer."""
    sources = original.provenance.sources if original.provenance else {}
    own = {name for name in (*OF_OPTIMIZER, "optimizer_options") if sources.get(f"train.{name}") is Source.TASK}
    train = original.recipe.train
    return short_form(train, exclude=own) | {"overrides": [name for name in train.overrides if name not in own]}
