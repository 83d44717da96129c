"""The settings with which built-in tasks learn, and how they complete a recipe.

They are here, and not in the tasks, because a coordinator starts runs without loading a task.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from ..messages import TASK_DEFAULTS
from ..metrics import MAJORITY
from ..run_kinds import RunKind
from ..system import toml
from ..task_references import BUILT_IN
from ..views import ClientView
from .flower import sites_with_task, sites_without
from .privacy import Secure
from .recipe import Recipe

HEAD_CLIP_VALUE = 1024.0  # of masked updates; features that hardly vary need weights of 50 and more
_ADAMW = {"optimizer": "AdamW", "schedule": "cosine", "precision": "auto"}
# A head is one matrix product, so half precision would only round away small differences between features.
_HEAD = {"optimizer": "AdamW", "schedule": "cosine", "lr": 0.1, "batch_size": 32, "standardize": True}
# Encoders of texts have small features, so a new head learns too slowly at the adapters' rate. PEFT names it so.
_FASTER_HEAD = {"*.modules_to_save.*": 10.0}
_TRAIN: dict[tuple[str, str], dict[str, Any]] = {  # by task and `tune`
    ("images", "head"): _HEAD,
    ("images", "lora"): _ADAMW | {"lr": 1e-3, "batch_size": 16},
    ("images", "all"): _ADAMW | {"lr": 3e-5, "batch_size": 16},
    ("texts", "head"): _HEAD,
    ("texts", "lora"): _ADAMW | {"lr": 2e-3, "batch_size": 8, "lr_factors": _FASTER_HEAD},
    ("texts", "all"): _ADAMW | {"lr": 1e-4, "batch_size": 8},
    ("chat", "lora"): _ADAMW | {"lr": 2e-3, "batch_size": 4},
    # An epoch has only one patch of each scan, and a U-Net from random weights needs hundreds of steps.
    ("volumes", "all"): _ADAMW | {"lr": 0.01, "batch_size": 1, "epochs": 8},
}
_REQUIRED_OPTION = {"images": "base", "texts": "base", "chat": "base", "volumes": "channels"}  # of [model]
_USUAL_TUNE = {"images": "head", "texts": "head", "chat": "lora", "volumes": "all"}
_METRICS = {  # by outcome, or by task if it has no choice of outcomes
    "class": ("loss", "accuracy", MAJORITY),
    "findings": ("loss", "accuracy", MAJORITY),
    "number": ("loss", "mae"),
    "chat": ("loss", "accuracy"),
    "volumes": ("loss", "dice"),
}


class Completed(NamedTuple):
    """A recipe with a task's defaults, and a sentence that says which it has, or why not; "" if the user has chosen."""

    recipe: Recipe
    note: str = ""


def built_in_defaults(task: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `train` and the `metrics` of a built-in task with this [model] table; nothing if that is invalid."""
    tune = str(options.get("tune", _USUAL_TUNE.get(task)))
    outcome = str(options.get("outcome", "class"))
    train = _TRAIN.get((task, tune))
    metrics = _METRICS.get(task) or _METRICS.get(outcome)
    return {"train": train, "metrics": metrics} if train and metrics else {}


def may_be_built_in(recipe: Recipe) -> bool:
    """Return whether the recipe's [model] table has a key that a built-in task requires."""
    return any(option in recipe.task_options for option in _REQUIRED_OPTION.values())


def defaults_at_sites(recipe: Recipe, clients: Sequence[ClientView]) -> dict[str, Any]:
    """Return the defaults of the built-in task that the recipe names, or that its sites have under that name."""
    task = recipe.task if recipe.task in BUILT_IN else _class_at_sites(recipe, clients).lower()
    if _REQUIRED_OPTION.get(task) not in recipe.task_options:
        return {}
    return built_in_defaults(task, recipe.task_options)


def with_defaults(recipe: Recipe, defaults: Mapping[str, Any]) -> Completed:
    """Return the recipe with a task's defaults for the settings that the user has not chosen.

    The defaults of [train] only work together. So a recipe gets none of them if it has its own rate or optimizer.
    """
    if not defaults or recipe.run_kind is not RunKind.TRAINING:
        return Completed(recipe)

    if "metrics" not in recipe.model_fields_set:
        named_elsewhere = [name for name in recipe.metrics if name in (recipe.stop_metric, *recipe.directions)]
        metrics = tuple(dict.fromkeys((*defaults["metrics"], *named_elsewhere)))
        recipe = recipe.model_copy(update={"metrics": metrics})

    recipe, note = _with_train_defaults(recipe, defaults["train"])
    usual = Secure()
    has_usual_range = (recipe.secure.clip_value, recipe.secure.ring_bits) == (usual.clip_value, usual.ring_bits)
    if recipe.train.standardize and has_usual_range:
        secure = recipe.secure.model_copy(update={"clip_value": HEAD_CLIP_VALUE})
        recipe = recipe.model_copy(update={"secure": secure})
    return Completed(recipe, note)


def with_defaults_for_sites(recipe: Recipe, clients: Sequence[ClientView]) -> Completed:
    """Return the recipe with the defaults of the built-in task that it names, if all its sites' agents have them."""
    if may_be_built_in(recipe) and recipe.task not in BUILT_IN and not _reported_classes(recipe, clients):
        return Completed(recipe, _unknown_task_note(recipe))

    completed = with_defaults(recipe, defaults_at_sites(recipe, clients))
    older = sites_without(TASK_DEFAULTS, recipe, clients)
    if not older:
        return completed
    if completed.recipe.train == recipe.train:
        return Completed(recipe, completed.note)
    return Completed(recipe, f"The task's defaults are not used: upgrade the agent of {older[0]}, or set [train].")


def _reported_classes(recipe: Recipe, clients: Sequence[ClientView]) -> set[str]:
    """Return the names of the classes that the recipe's sites have as its task."""
    codes = [site.info.get("code", {}).get(recipe.task, "") for site in sites_with_task(recipe, clients)]
    return {code.partition(":")[2] for code in codes if code}


def _class_at_sites(recipe: Recipe, clients: Sequence[ClientView]) -> str:
    """Return the name of the class that all sites have as the recipe's task; "" if they differ."""
    classes = _reported_classes(recipe, clients)
    return classes.pop() if len(classes) == 1 else ""


def _unknown_task_note(recipe: Recipe) -> str:
    if {"lr", "optimizer"} & recipe.train.model_fields_set or not recipe.rounds:
        return ""
    return (
        f"No site has reported its task {recipe.task} yet. If that is a built-in task, this run lacks its defaults: "
        "start the agents first, or set [train]."
    )


def _with_train_defaults(recipe: Recipe, defaults: Mapping[str, Any]) -> Completed:
    train = recipe.train
    chosen = {*train.model_fields_set, *train.overrides}
    optimizer = defaults["optimizer"]
    has_own_optimizer = "optimizer" in chosen and ("lr" in chosen or train.optimizer != optimizer)
    if has_own_optimizer or not recipe.rounds:
        return Completed(recipe)
    if obstacle := _obstacle(recipe, chosen, defaults):
        left_out = _settings_text(defaults)
        note = f"The task's defaults ({left_out}) are not used with {obstacle}."
        return Completed(recipe, f"{note} It trains with {train.optimizer} at the rate {train.lr:g}.")

    if train.lr_decay != 1:
        chosen.add("schedule")
    if train.steps:
        chosen.add("epochs")
    if recipe.parallel.model > 1:  # a split model has one rate
        chosen.add("lr_factors")
    adopted = {name: value for name, value in defaults.items() if name not in chosen}
    recipe = recipe.model_copy(update={"train": train.model_copy(update=adopted)})
    note = f"The task's defaults: {_settings_text(adopted)}. To change the rate, copy all of them into [train]."
    return Completed(recipe, note)


def _obstacle(recipe: Recipe, chosen: set[str], defaults: Mapping[str, Any]) -> str:
    """Return the recipe's setting that the defaults of [train] are not made for, or ""."""
    train = recipe.train
    standardizes = defaults.get("standardize", False)
    obstacles = {
        "train.lr": "lr" in chosen,
        "train.optimizer_options": bool(train.optimizer_options) and "optimizer" not in chosen,
        f'strategy.name = "{recipe.strategy.name}"': recipe.strategy.name not in ("fedavg", "fedprox"),
        "differential privacy": recipe.dp.mode != "off",
        "train.standardize = false": standardizes and "standardize" in chosen and not train.standardize,
        "train.keep_zeros": standardizes and train.keep_zeros,
        "a split model": standardizes and recipe.parallel.model > 1,
    }
    return next((setting for setting, applies in obstacles.items() if applies), "")


def _settings_text(settings: Mapping[str, Any]) -> str:
    return ", ".join(f"{name} = {toml.value(value)}" for name, value in settings.items())
