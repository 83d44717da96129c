"""Finds a task's optimizer and `collate` under the names that scripts use, and members that were meant as these."""

import difflib
import inspect
from collections.abc import Callable, Collection
from typing import Any

from murmur.protocol.system.callables import signature_of

from .kind import TaskKind, kind_of
from .task import Task, member, optional

OPTIMIZER_NAMES = ("optimizer", "configure_optimizers")
PARAMETER_NAMES = ("params", "parameters")  # a function with such an argument gets the parameters, not the model
LIBRARIES = ("builtins", "lightning", "pytorch_lightning", "torch", "transformers")  # their methods are not the user's

_VERBS = ("build_", "configure_", "create_", "get_", "make_", "setup_")
_LIKELY_NAMES = {
    "optimizer": ("optimizer", "optimizer_fn", "optim", "opt"),
    "scheduler": ("scheduler", "lr_scheduler", "schedule", "lr_schedule"),
    "collate": ("collate", "collate_fn", "collate_batch", "collator", "data_collator"),
}
_MIN_SIMILARITY = 0.85  # "optimiser" has 0.89 with "optimizer", and "optimal" 0.83 with "optim"


def scores_of(task: Task, names: Collection[str]) -> Callable[..., Any] | None:
    """Return the task's `scores`. Tasks from arrays only have them if a run's metrics, `names`, ask for one."""
    requested_scores = optional(task, "requested_scores", "names")
    return requested_scores(names) if requested_scores else optional(task, "scores")


def optimizer_of(task: Task) -> Callable[..., Any] | None:
    """Return the function that creates the task's optimizer, or None. A custom loop's is its own matter."""
    for name in OPTIMIZER_NAMES:
        function = _function_of(task, name, ("model", *PARAMETER_NAMES))
        if function is not None and not _is_inherited_from_library(task, name) and kind_of(task) is TaskKind.PLAIN:
            return function
    return None


def collate_of(task: Task) -> Callable[..., Any] | None:
    """Return the task's `collate`, or None. In a custom loop, `collate_fn` is for the loop's own loaders."""
    if collate := _function_of(task, "collate"):
        return collate
    collate = _function_of(task, "collate_fn")
    return collate if collate is not None and kind_of(task) is TaskKind.PLAIN else None


def probably_meant(name: str) -> str:
    """Return "optimizer", "scheduler" or "collate" if a member with this name is probably meant as one; else ""."""
    noun = name.partition("_")[2] if name.startswith(_VERBS) else name
    if noun == "optimize":  # a verb, not a misspelling
        return ""
    for meaning, likely_names in _LIKELY_NAMES.items():
        if difflib.get_close_matches(noun, likely_names, cutoff=_MIN_SIMILARITY):
            return meaning
    return "optimizer" if difflib.get_close_matches(name, OPTIMIZER_NAMES, cutoff=_MIN_SIMILARITY) else ""


def _function_of(task: Task, name: str, arguments: tuple[str, ...] = ()) -> Callable[..., Any] | None:
    """Return a callable member. A function of one argument that is assigned in the class is not treated as a method.

    Args:
        arguments: The names that its argument may have, if a method without arguments is possible too.
    """
    function = member(task, name)
    if not inspect.ismethod(function):
        return function if callable(function) else None

    parameters = signature_of(function.__func__).parameters.values()
    names = [parameter.name for parameter in parameters if parameter.default is parameter.empty]
    is_plain_function = len(names) == 1 and (
        names[0] in arguments if arguments else names[0] not in ("self", "cls", "args")
    )
    return function.__func__ if is_plain_function else function


def _is_inherited_from_library(task: Task, name: str) -> bool:
    """Return whether a method is a placeholder, such as `configure_optimizers` of a LightningModule."""
    method = member(task, name)
    return inspect.ismethod(method) and method.__module__.partition(".")[0] in LIBRARIES
