"""The settings with which built-in tasks learn, and how they complete a recipe.

They are here, and not in the tasks, because a coordinator starts runs without loading a task.
"""

from collections.abc import Mapping
from typing import Any

from ..methods import method_named
from ..metrics import MAJORITY
from ..optimizers import OPTIMIZERS
from ..system import toml
from .adoption import Adoption
from .choices import Choices
from .rounds import AUTO, BUILT_IN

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
# These only suit the optimizer that they were chosen for.
OF_OPTIMIZER = ("optimizer", "lr", "schedule", "lr_factors", "standardize")
REQUIRED_OPTION = {"images": "base", "texts": "base", "chat": "base", "volumes": "channels"}  # of [model]
_USUAL_TUNE = {"images": "head", "texts": "head", "chat": "lora", "volumes": "all"}
_METRICS = {  # by outcome, or by task if it has no choice of outcomes
    "class": ("loss", "accuracy", MAJORITY),
    "findings": ("loss", "accuracy", MAJORITY),
    "number": ("loss", "mae"),
    "chat": ("loss", "accuracy"),
    "volumes": ("loss", "dice"),
}


def built_in_defaults(task: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `train` and the `metrics` of a built-in task with this [model] table; nothing if that is invalid."""
    tune = str(options.get("tune", _USUAL_TUNE.get(task)))
    outcome = str(options.get("outcome", "class"))
    train = _TRAIN.get((task, tune))
    metrics = _METRICS.get(task) or _METRICS.get(outcome)
    return {"train": train, "metrics": metrics} if train and metrics else {}


def adopt_defaults(defaults: Mapping[str, Any], choices: Choices) -> Adoption:
    """Return a built-in task's values for the settings of [train] that are still open."""
    if obstacle := _obstacle(choices):
        if "train.optimizer" in choices.decided:
            return Adoption()
        warning = f"the task's defaults ({_text_of(defaults)}) are not used with {obstacle}: set [train]"
        return Adoption(differences=[warning])

    adopted = usable_defaults(defaults, choices)
    settings = {f"train.{name}": value for name, value in adopted.items()}
    return Adoption(defaults=settings, lines=[f"The task's defaults: {_text_of(adopted)}."] if adopted else [])


def usable_defaults(defaults: Mapping[str, Any], choices: Choices) -> dict[str, Any]:
    """Return those values for [train] that the user's choices neither replace nor contradict."""
    decided = choices.decided
    unusable = {name for name in defaults if f"train.{name}" in decided}
    if "optimizer" in defaults and _needs_other_optimizer(choices, defaults["optimizer"]):
        unusable.update(OF_OPTIMIZER)
    if choices.value("train.lr_decay") != 1:
        unusable.add("schedule")
    if choices.value("train.steps"):
        unusable.add("epochs")
    if choices.value("train.keep_zeros"):
        unusable.add("standardize")
    if any(choices.value(f"parallel.{name}") > 1 for name in ("shard", "tensor", "pipeline")):
        unusable.update(("lr_factors", "standardize"))
    return {name: value for name, value in defaults.items() if name not in unusable}


def _needs_other_optimizer(choices: Choices, optimizer: str) -> bool:
    if "train.optimizer" in choices.decided:
        return choices.value("train.optimizer") != optimizer
    options = set(choices.value("train.optimizer_options"))
    options_of_sgd_only = set(OPTIMIZERS["SGD"]) - set(OPTIMIZERS.get(optimizer, ()))
    has_options_of_sgd = bool(options & options_of_sgd_only)
    needs_sgd = has_options_of_sgd or method_named(choices.value("strategy.name")).needs_even_steps
    return needs_sgd and optimizer != "SGD"


def _text_of(settings: Mapping[str, Any]) -> str:
    return ", ".join(f"{name} = {toml.value(value)}" for name, value in settings.items())


def _obstacle(choices: Choices) -> str:
    """Return the choice that a built-in task's defaults are not made for, or ""."""
    strategy = choices.value("strategy.name")
    if strategy not in (*BUILT_IN, AUTO) or method_named(strategy).needs_even_steps:
        return f'strategy.name = "{strategy}"'
    return "differential privacy" if choices.value("dp.mode") != "off" else ""
