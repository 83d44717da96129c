"""The default metrics of a simulation: those that the task measures."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any

import torch
from pydantic import TypeAdapter, ValidationError

from murmur.clients.engine.data.batches import load
from murmur.clients.engine.data.sources import Sets, Stream, read
from murmur.clients.engine.devices import CPU, default_device, move
from murmur.clients.engine.loss.whole_batch import join_pairs
from murmur.clients.engine.randomness import seeded
from murmur.clients.engine.state import build_model
from murmur.clients.engine.trees import change_tensors
from murmur.clients.task import Task, optional, task_imports
from murmur.protocol.recipe_base import Name

from .placement import on_device

log = logging.getLogger(__name__)

_NAME: TypeAdapter[str] = TypeAdapter(Name)


def metric_names(task: Task) -> tuple[str, ...]:
    """Return the names that the task's `metrics` and `scores` return for a few examples, or none if that fails.

    Errors in the task are ignored here, because the first round reports them with the client's name.
    """
    declared_names = optional(task, "metric_names")
    if declared_names is not None:
        return declared_names()
    if optional(task, "work") or optional(task, "evaluate"):  # a custom loop can't be probed
        return ()

    # Scores such as the AUC need several classes.
    score_names = _probe_names(task, optional(task, "scores"), examples=256, measure_on=CPU)
    if optional(task, "scores") and not score_names:
        log.warning("the names of the task's scores are not known in advance: list them in the recipe's metrics")
    return (*_probe_names(task, optional(task, "metrics"), examples=1, measure_on=default_device()), *score_names)


def _probe_names(
    task: Task, measure: Callable[..., Any] | None, examples: int, measure_on: torch.device
) -> tuple[str, ...]:
    """Call `measure(outputs, targets)` for an untrained model, and return the valid names in its result.

    It gets at most `examples` examples, spread evenly over the task's test data, or else over its training data, on
    the device `measure_on`. If anything fails, there are no names.
    """
    if measure is None:
        return ()

    device = default_device()
    try:
        with task_imports(task), seeded(seed=0, device=device), torch.no_grad():
            dataset = read(task, "test") or read(task, "train")
            if dataset is None or isinstance(dataset, Stream | Sets):
                return ()
            size = len(dataset)  # pyright: ignore[reportArgumentType]: read() has checked it
            stride = -(-size // examples)  # rounded up
            rows = torch.arange(size)[::stride]

            # Run the model on one example at a time. Scalars get a dimension, along which they can be joined.
            model = build_model(task, device).eval()
            batches = load(dataset, rows.split(1), collate=optional(task, "collate"))
            with on_device(model, device):
                pairs = [move((model(move(inputs, device)), target), measure_on) for inputs, target in batches]
                measured: Any = measure(*join_pairs(change_tensors(pairs, torch.atleast_1d)))
    except Exception as error:
        log.debug("the task's metrics are not known before its first round", extra={"why": str(error)})
        return ()
    return tuple(filter(_is_valid_name, measured)) if isinstance(measured, Mapping) else ()


def _is_valid_name(name: object) -> bool:
    """Return whether a recipe accepts this name for a metric, and warn if it does not."""
    try:
        _NAME.validate_python(name)
    except ValidationError:
        log.warning(
            f"the metric {name!r} is not reported: a name has lower-case letters, digits, '.', '-' and '_', and begins "
            "with a letter or a digit"
        )
        return False
    return True
