"""Takes a few rows out of a task's training data, for a site whose data has changed too little."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from .shared.tasks import sharer_of
from .task.kind import is_script
from .task.task import Task
from .task_share import Rows, SelectingMethods, rows_by_set


def leave_out(task: Task, places: Sequence[int]) -> None:
    """Let a task that has not read its data do without these training rows. One with `__slots__` keeps them."""
    if is_script(task):
        task.leave_out(places)
    elif places and hasattr(task, "__dict__"):
        sharer_of(task)  # it replaces `data` first, and so sees the whole data
        vars(task).update(_WithoutRows(task, places).methods())


class _WithoutRows(SelectingMethods):
    def __init__(self, task: Task, places: Sequence[int]) -> None:
        super().__init__(task, has_own_seeds=False)  # the split must be the one whose rows were hashed
        self._places = places

    def data(self, split: str) -> Any:
        if split == "train":
            return super().data(split)
        with self._whole_task():
            return self._whole.source(split)

    def _per_example(self, method: str, split: str) -> Any:
        if split == "train":
            return super()._per_example(method, split)
        with self._whole_task():
            return self._originals[method](split)

    def _rows(self, split: str, dataset: Any) -> dict[str, Rows]:
        return rows_by_set(dataset, ~np.isin(np.arange(len(dataset)), self._places))
