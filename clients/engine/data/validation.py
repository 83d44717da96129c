"""Reads a task's validation data, and refuses it if it is the test or training data under another name."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from torch.utils import _pytree  # pyright: ignore[reportPrivateUsage]: torch's own public functions are built on it
from torch.utils.data import Dataset

from murmur.protocol.errors import OperatorError

from ...task import Task
from .sources import read, sizes, spread

COMPARED = 16  # examples of two splits of the same size
REMEDY = "give it examples that no other split has, or remove the validation metrics from the recipe"


def read_validation(task: Task, other: Callable[[str], Dataset[Any] | None]) -> Dataset[Any] | None:
    """The task's data("validation"); None if the site has none. other: returns the data of another split.

    Raises OperatorError for a task that knows only two splits: many return one of them for any other name.
    """
    try:
        dataset = read(task, "validation")
    except KeyError as error:
        if error.args != ("validation",):
            raise
        raise OperatorError(f'the task has no data("validation"): {REMEDY}').without_data() from None
    for split in ("test", "train"):
        if dataset is not None and (second := other(split)) is not None and _same(dataset, second):
            raise OperatorError(f'the task\'s data("validation") is its data("{split}"): {REMEDY}').without_data()
    return dataset


def _same(one: Dataset[Any], other: Dataset[Any]) -> bool:
    if sizes(one) != sizes(other) or not sum(sizes(one)):
        return False
    rows: list[int] = [int(row) for part in spread(one, COMPARED) for row in part]
    first, second = (_pytree.tree_leaves([dataset[row] for row in rows]) for dataset in (one, other))
    return one is other or (len(first) == len(second) and all(map(np.array_equal, first, second)))
