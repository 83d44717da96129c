"""The default metrics of a simulation: those that the task measures."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

import torch
from pydantic import TypeAdapter, ValidationError

from murmur.clients.engine.data.batches import load
from murmur.clients.engine.data.sources import Sets, Stream, read
from murmur.clients.engine.randomness import seeded
from murmur.clients.engine.state import built
from murmur.clients.task import Task, optional, task_imports
from murmur.protocol.recipe_sections import Name

log = logging.getLogger(__name__)

_NAME: TypeAdapter[str] = TypeAdapter(Name)


def metric_names(task: Task) -> tuple[str, ...]:
    """The names that the task's `metrics` returns for one example; empty if that fails.

    The first round reports errors in the task, with the client's name.
    """
    if (named := optional(task, "metric_names")) is not None:
        return named()
    measure = optional(task, "metrics")
    if measure is None or any(optional(task, own) for own in ("work", "evaluate")):
        return ()
    try:
        with task_imports(task), seeded(0, torch.device("cpu")), torch.no_grad():
            dataset = read(task, "test") or read(task, "train")
            if dataset is None or isinstance(dataset, Stream | Sets):
                return ()
            inputs, target = next(load(dataset, iter([torch.tensor([0])]), collate=optional(task, "collate")))
            found: Any = measure(built(task).eval()(inputs), target)
    except Exception as error:
        log.debug("the task's metrics are not known before its first round", extra={"why": str(error)})
        return ()
    return tuple(filter(_is_name, found)) if isinstance(found, Mapping) else ()


def _is_name(name: object) -> bool:
    try:
        _NAME.validate_python(name)
    except ValidationError:
        log.warning(
            f"the metric {name!r} is not reported: a name has lower-case letters, digits, '.', '-' and '_', and begins "
            "with a letter or a digit"
        )
        return False
    return True
