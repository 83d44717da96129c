"""Reads and checks a task's sampling_weights(split), which says how often each training example is drawn."""

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset

from murmur.protocol.errors import OperatorError

from ..compute.devices import default_device
from ..compute.randomness import seeded
from ..task.task import Task, optional
from .loaders import loader_settings
from .sources import Sets, Stream, sizes

CALL = 'the task\'s sampling_weights("train")'


def sampling_weights_of(task: Task) -> Callable[..., Any] | None:
    """Return the task's `sampling_weights(split)`, or None. Any other member of this name is the task's own matter."""
    return optional(task, "sampling_weights", "split")


def read_sampling_weights(task: Task, dataset: Dataset[Any]) -> Tensor | None:
    """Return the weight of each row of the training data, (rows,) float64, or None if all are drawn alike.

    They are the task's, or else those of its DataLoader's sampler.

    Raises:
        OperatorError: The data is a stream, or the weights are not one finite, non-negative number for each example,
            or all are zero.
    """
    task_weights = sampling_weights_of(task)
    if task_weights is None:
        settings = loader_settings(dataset)
        values = settings.weights if settings else None
    else:
        with seeded(seed=0, device=default_device()):  # it may read examples with random transforms
            values = task_weights(split="train")
    if values is None:
        return None

    if isinstance(dataset, Stream):
        raise OperatorError(
            f"{CALL} can't draw from a stream, which is read in order: return None, or use a map-style data set"
        ).without_data()
    if not isinstance(dataset, Sets):
        values_by_set = [values]
    elif isinstance(values, Mapping) and set(values) == set(dataset.names):
        values_by_set = [values[name] for name in dataset.names]
    else:
        raise OperatorError(f"{CALL} must be a dict with the same names as its data").without_data()

    weights = torch.cat([_weights_of_set(*pair) for pair in zip(values_by_set, sizes(dataset), strict=True)])
    if not (weights.isfinite() & (weights >= 0)).all():
        raise OperatorError(
            f"{CALL} has a negative, infinite or NaN weight: give each example a finite weight of 0 or more"
        ).without_data()
    if not weights.any():
        raise OperatorError(f"{CALL} has only zeros: give at least one example a weight above 0").without_data()
    return weights


def _weights_of_set(values: Any, rows: int) -> Tensor:
    if isinstance(values, Tensor):
        values = values.detach().cpu().double().numpy()
    try:
        weights = torch.from_numpy(np.array(values, dtype=np.float64))
    except TypeError, ValueError:
        raise OperatorError(f"{CALL} must be numbers: return a tensor, an array or a list").without_data() from None

    if weights.shape not in ((rows,), (rows, 1)):
        raise OperatorError(
            f"{CALL} has the shape {tuple(weights.shape)} for {rows} examples: return one weight for each example, "
            "such as class_weights[labels]"
        )
    return weights.flatten()
