"""Finds a task's `collate` for a split."""

from collections.abc import Callable
from functools import partial
from typing import Any

from murmur.protocol.system.callables import signature_of

from ..task.script_members import collate_of
from ..task.task import Task
from .loaders import loader_settings

Collate = Callable[[list[Any]], Any]
SPLITS = ("train", "test", "validation")


def collate_for(task: Task, split: str, dataset: object = None) -> Collate | None:
    """Return the function that makes a batch of this split's examples: the task's, or that of the data set's loader."""
    collate = collate_of(task)
    if collate is None:
        settings = loader_settings(dataset)
        return settings.collate if settings else None
    if collates_by_split(task):
        return partial(collate, split=split)
    return collate


def collates_by_split(task: Task) -> bool:
    """Return whether the task's `collate` has a parameter `split`. One with a default such as 0.5 is something else."""
    collate = collate_of(task)
    if collate is None:
        return False
    try:
        parameter = signature_of(collate).parameters.get("split")
    except ValueError:  # a function without a signature, for example written in C
        return False

    if parameter is None:
        return False
    if isinstance(parameter.default, str):
        return parameter.default in ("", *SPLITS)
    return parameter.default is parameter.empty or parameter.default is None
