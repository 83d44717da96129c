"""The default metrics of a simulation: those that the task measures."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any

import torch
from pydantic import TypeAdapter, ValidationError
from torch.utils import _pytree  # pyright: ignore[reportPrivateUsage]: torch's own public functions are built on it

from murmur.clients.engine.data.batches import load
from murmur.clients.engine.data.sources import Sets, Stream, read
from murmur.clients.engine.loss.whole_batch import joined
from murmur.clients.engine.randomness import seeded
from murmur.clients.engine.state import built
from murmur.clients.task import Task, optional, task_imports
from murmur.protocol.recipe_sections import Name

log = logging.getLogger(__name__)

_NAME: TypeAdapter[str] = TypeAdapter(Name)


def metric_names(task: Task) -> tuple[str, ...]:
    """The names that the task's `metrics` and `scores` return for a few examples; empty if that fails.

    The first round reports errors in the task, with the client's name.
    """
    if (named := optional(task, "metric_names")) is not None:
        return named()
    if any(optional(task, own) for own in ("work", "evaluate")):
        return ()
    # Scores such as the AUC need several classes.
    scores = _names(task, optional(task, "scores"), 256)
    if optional(task, "scores") and not scores:
        log.warning("the names of the task's scores are not known in advance: list them in the recipe's metrics")
    return (*_names(task, optional(task, "metrics"), 1), *scores)


def _names(task: Task, measure: Callable[..., Any] | None, examples: int) -> tuple[str, ...]:
    if measure is None:
        return ()
    try:
        with task_imports(task), seeded(0, torch.device("cpu")), torch.no_grad():
            dataset = read(task, "test") or read(task, "train")
            if dataset is None or isinstance(dataset, Stream | Sets):
                return ()
            rows = torch.arange(len(dataset))[:: -(-len(dataset) // examples)]  # pyright: ignore[reportArgumentType]: read() has checked it
            model, batches = built(task).eval(), load(dataset, rows.split(1), collate=optional(task, "collate"))
            pairs = [_pytree.tree_map_only(torch.Tensor, torch.atleast_1d, (model(x), y)) for x, y in batches]
            found: Any = measure(*joined(pairs))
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
