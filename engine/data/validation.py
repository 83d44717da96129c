"""Reads a task's validation data, and refuses it if it is the test or training data under another name."""

from collections.abc import Callable
from typing import Any

import numpy as np
from torch.utils.data import Dataset

from murmur.protocol.errors import OperatorError

from ..compute.devices import CPU, move
from ..compute.trees import leaves_of
from ..task.task import Task
from .sources import example_count, read, sizes, spread_rows

COMPARED_EXAMPLES = 16  # examples of two splits of the same size
REMEDY = "give it examples that no other split has, or remove the validation metrics from the recipe"


def read_validation(task: Task, read_split: Callable[[str], Dataset[Any] | None]) -> Dataset[Any] | None:
    """Return the task's data("validation"), or None if the site has none.

    Args:
        read_split: Returns the data of another split.

    Raises:
        OperatorError: The task knows only two splits. Many such tasks return one of them for any other name.
    """
    try:
        dataset = read(task, "validation")
    except KeyError as error:
        if error.args != ("validation",):
            raise
        raise OperatorError(f'the task has no data("validation"): {REMEDY}').without_data() from None

    if dataset is None:
        return None
    for split in ("test", "train"):
        other_dataset = read_split(split)
        if other_dataset is not None and _look_identical(dataset, other_dataset):
            raise OperatorError(f'the task\'s data("validation") is its data("{split}"): {REMEDY}').without_data()
    return dataset


def _look_identical(first: Dataset[Any], second: Dataset[Any]) -> bool:
    """Return whether two data sets are not empty, have the same size, and agree in a sample of their rows."""
    if sizes(first) != sizes(second) or not example_count(first):
        return False

    rows: list[int] = [int(row) for part in spread_rows(first, COMPARED_EXAMPLES) for row in part]
    first_values = leaves_of(move([first[row] for row in rows], CPU))
    second_values = leaves_of(move([second[row] for row in rows], CPU))
    if first is second:
        return True
    if len(first_values) != len(second_values):
        return False
    return all(map(np.array_equal, first_values, second_values, strict=True))
