"""Takes a few rows out of a task's data, for a site whose data has changed too little."""

from typing import Any

import numpy as np

from .shared.tasks import sharer_of
from .task.job import LeftOut
from .task.kind import is_script
from .task.task import Task, member
from .task_share import Rows, SelectingMethods, rows_by_set


def leave_out(task: Task, left_out: LeftOut) -> None:
    """Let a task that has not read its data do without these rows. A stream and a task with `__slots__` keep them."""
    if is_script(task):
        task.leave_out(left_out)
    elif left_out and hasattr(task, "__dict__"):
        sharer_of(task)  # it replaces `data` first, and so sees the whole data
        vars(task).update(_WithoutRows(task, left_out).methods())


class _WithoutRows(SelectingMethods):
    def __init__(self, task: Task, left_out: LeftOut) -> None:
        super().__init__(task, has_own_seeds=False)  # the split must be the one whose rows were hashed
        self._left_out = dict(left_out)
        final_split = member(task, "final_split")
        if isinstance(final_split, str) and "test" in left_out:
            self._left_out[final_split] = left_out["test"]

    def data(self, split: str) -> Any:
        if self._can_select(split):
            return super().data(split)
        with self._whole_task():
            return self._whole.source(split)

    def _per_example(self, method: str, split: str) -> Any:
        if self._can_select(split):
            return super()._per_example(method, split)
        with self._whole_task():
            return self._originals[method](split)

    def _rows(self, split: str, dataset: Any) -> dict[str, Rows]:
        return rows_by_set(dataset, ~np.isin(np.arange(len(dataset)), self._left_out[split]))

    def _can_select(self, split: str) -> bool:
        if split not in self._left_out:
            return False
        with self._whole_task():
            return not self._whole.is_stream(split)
